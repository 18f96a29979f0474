/** What the gate runs: the checks, and which tests under which runtime. */
import { existsSync, readdirSync, statSync } from "node:fs";
import { join, posix } from "node:path";

import { ROOT } from "./bring.mjs";
import { doorsOf, membersOf } from "./members.mjs";
import { countDeno, RUNTIMES, testRun } from "./runners.mjs";

/**
 * Where tests run; the longest path counts. What differs between runtimes or
 * clients belongs to `tests/clients` or `tests/unit`, all else is tested once.
 */
const UNDER = {
  "tests": ["deno"],
  "tests/clients": RUNTIMES,
  // Under Bun with its own client, which nobody else has.
  "tests/contract/redis_test.ts": ["deno", "bun"],
  "tests/contract/wait_test.ts": ["deno", "bun"],
  // They have a server of their own, whose processes want the CPU.
  "tests/contract/postgres_test.ts": ["bun"],
  "tests/contract/same_answers_test.ts": ["bun"],
  "tests/faults/postgres_late_test.ts": ["bun"],
  "tests/faults/postgres_schedules_test.ts": ["bun"],
  "tests/integration/postgres_guard_test.ts": ["bun"],
  "tests/integration/postgres_life_test.ts": ["bun"],
  "tests/integration/postgres_upgrade_test.ts": ["bun"],
  "tests/integration/postgres_crowds_test.ts": ["bun"],
  // With the client that only Bun has.
  "tests/integration/postgres_bun_test.ts": ["bun"],
  // They start many processes, and Bun does that fastest.
  "tests/faults/comparison_failover_test.ts": ["bun"],
  "tests/faults/soak_test.ts": ["bun"],
  "tests/faults/line_test.ts": ["bun"],
  // It bundles the packages of Node and Bun.
  "tests/faults/simulation_test.ts": ["bun"],
  // With one more client.
  "tests/clients/refused_subscription_test.ts": ["bun"],
  "tests/faults/missed_release_test.ts": ["bun"],
  "tests/integration/examples_test.ts": ["bun"],
  "tests/integration/hand_over_test.ts": ["bun"],
  "tests/integration/line_test.ts": ["bun"],
  "tests/integration/once_test.ts": ["bun"],
  "tests/integration/page_mount_test.ts": ["bun"],
  "tests/integration/stall_test.ts": ["bun"],
  "tests/browser": ["bun"],
  "tests/unit": RUNTIMES,
  // With `--full` only: it needs a runtime of its own, which is large.
  "tests/workers": [],
  // With `--full` only: they are costly, and mostly about tools, not the library.
  "tests/faults/comparison_test.ts": [],
  "tests/integration/demo_test.ts": [],
  // What has no clock and no I/O, and what reads files of the project.
  "tests/unit/backends/redlock_fencing_test.ts": ["bun"],
  "tests/unit/core/held_lock_schedules_test.ts": ["bun"],
  "tests/unit/core/wait_schedules_test.ts": ["bun"],
  "tests/unit/api_docs_test.ts": ["bun"],
  "tests/unit/bench_docs_test.ts": ["bun"],
  "tests/unit/faults": ["bun"],
  "tests/unit/imports_test.ts": ["bun"],
  "tests/unit/links_test.ts": ["bun"],
  "tests/unit/packages_test.ts": ["bun"],
  "cli/tests": ["bun"],
  "cli/tests/build_test.ts": RUNTIMES,
  "nest/tests": ["node"],
};
/** They have no test elsewhere, not even with `--full`. */
const ONLY_BUN = [
  "tests/faults/simulation_test.ts",
  "tests/integration/postgres_bun_test.ts",
];
/** They mostly wait. Begun late, they would end alone, with idle cores. */
const FIRST = [
  "cli/tests/run_test.ts",
  "cli/tests/servers_test.ts",
  "tests/integration/line_test.ts",
  "tests/integration/stall_test.ts",
];
/** Only before a release, as a browser takes minutes to install. */
const IN_BROWSER = "browser";
/** What the tests of a suite need besides. */
const NEEDS = { [IN_BROWSER]: ["browser"], workers: ["workerd"] };
/** Its files share processes: to start one takes longer than most of them do. */
const TOGETHER = "unit";
/** So many for each runtime, as some of its tests wait for a second. */
const TOGETHER_GROUPS = 2;
/** So many others do under Deno, which loads what one needs for a CPU second. */
const FILES_IN_DENO = 8;

const packages = [".", ...membersOf(ROOT)];
const inPackages = (...paths) =>
  packages.flatMap((member) => paths.map((path) => posix.join(member, path)))
    .filter((path) => existsSync(join(ROOT, path)));
const doors = packages
  .flatMap((member) => doorsOf(ROOT, member).map(({ path }) => path));

/** Each a command of a runtime, or one for each of several things. */
const CHECKS = [
  {
    name: "types",
    deno: [
      ...["check", "--doc", "examples", "tests/stress", "tools"],
      ...inPackages("mod.ts", "src"),
    ],
    needs: ["denoPackages"],
  },
  { name: "format", deno: ["fmt", "--check"] },
  { name: "lint", deno: ["lint"] },
  {
    name: "doc-lint",
    deno: ["doc", "--lint", ...new Set(doors)],
    needs: ["denoPackages"],
  },
  { name: "surface", node: ["tools/surface.mjs"], needs: ["denoPackages"] },
  // It would install them at the same time as the tests otherwise.
  { name: "page", node: ["tools/page.mjs", "--check"], needs: ["packages"] },
  // "types" has checked what these two run, and publish.
  {
    name: "examples",
    deno: [
      ...["test", "-A", "--no-check", "tools/examples.ts", "--"],
      ...inPackages("mod.ts", "src", "README.md"),
      ...filesUnder("docs", ".md"),
    ],
    needs: ["redis", "postgres", "denoPackages"],
    count: countDeno,
  },
  {
    name: "install",
    deno: ["run", "-A", "--no-check", "tools/release/try_install.ts"],
    needs: ["redis", "bun", "packages"],
  },
  {
    name: "publish",
    deno: ["publish", "--dry-run", "--allow-dirty", "--no-check", "--config"],
    each: inPackages("deno.json"),
    needs: ["denoPackages"],
  },
];

/**
 * The steps that are wanted, each with its processes. `only` names steps or
 * runtimes; `files` are run under every runtime that is wanted; `full` has all
 * tests run under all runtimes.
 */
export function stepsOf({ only, files, full }) {
  const wants = (name) => only?.includes(name) ?? true;
  // Those of the members last: the cores are busy to the end if that is short.
  const scripts = ["tools/demo", ...inPackages("tests")]
    .flatMap((path) => filesUnder(path, ".ts"));
  const suites = new Map();
  for (const file of scripts.filter((path) => path.endsWith("_test.ts"))) {
    const name = suiteOf(file);
    if (!suites.has(name)) suites.set(name, []);
    if (!files || files.some((path) => isIn(file, path))) {
      suites.get(name).push(file);
    }
  }
  const known = [
    ...CHECKS.map(({ name }) => name),
    ...suites.keys(),
    ...RUNTIMES,
  ];
  const stranger = only?.find((name) => !known.includes(name));
  if (stranger) {
    throw new Error(`No step "${stranger}", but ${known.join(", ")}`);
  }

  const tests = [...suites].map(([name, all]) => {
    const runs = RUNTIMES.flatMap((runtime) => {
      if (!wants(name) && !wants(runtime)) return [];
      if (name === IN_BROWSER && !full && !files && !only?.includes(name)) {
        return [];
      }
      const here = all.filter((file) =>
        (full || files) && !ONLY_BUN.includes(file) ||
        runtimesOf(file).includes(runtime)
      );
      const size = name === TOGETHER
        ? Math.ceil(here.length / TOGETHER_GROUPS)
        : runtime === "deno" && !full
        ? FILES_IN_DENO
        : 1;
      return inGroups(here, size)
        .map((group) => {
          const run = testRun(runtime, group, scripts);
          return {
            ...run,
            needs: [...run.needs, ...NEEDS[name] ?? []],
            isFirst: group.some((file) => FIRST.includes(file)),
          };
        });
    });
    return { name, runs };
  });
  const checks = CHECKS.filter(({ name }) => wants(name))
    .map((check) => ({ name: check.name, runs: runsOf(check) }));
  return [...checks, ...tests].filter(({ runs }) => runs.length > 0);
}

/** The processes of a check. */
function runsOf({ name, each = [undefined], needs, count, ...commands }) {
  const [program] = Object.keys(commands);
  return each.map((one) => ({
    title: one ?? name,
    program,
    needs,
    prepare: () => ({ args: [...commands[program], ...one ? [one] : []] }),
    count,
  }));
}

/** All of `files`, at most `size` in a group. */
function inGroups(files, size) {
  return files.length === 0
    ? []
    : [files.slice(0, size), ...inGroups(files.slice(size), size)];
}

/** `unit` of tests/unit/core/poll_test.ts, `nest` of nest/tests/module_test.ts. */
function suiteOf(file) {
  const [first, second] = file.split("/");
  return first === "tests" ? second : first;
}

function runtimesOf(file) {
  const path = Object.keys(UNDER).filter((path) => isIn(file, path))
    .sort((a, b) => b.length - a.length)[0];
  return UNDER[path] ?? RUNTIMES;
}

function isIn(file, path) {
  return file === path || file.startsWith(posix.join(path, "/"));
}

/** The files so named, in `path` or the file itself; sorted. */
function filesUnder(path, ending) {
  const full = join(ROOT, path);
  if (!existsSync(full)) return [];
  if (statSync(full).isFile()) return [path];
  return readdirSync(full, { withFileTypes: true })
    .filter(({ name }) => name !== "node_modules")
    .flatMap((entry) =>
      entry.isDirectory()
        ? filesUnder(posix.join(path, entry.name), ending)
        : entry.name.endsWith(ending)
        ? [posix.join(path, entry.name)]
        : []
    )
    .sort();
}
