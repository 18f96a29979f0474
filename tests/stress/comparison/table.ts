/** Writes the results as a section of the documentation. */
import { readFileSync } from "node:fs";
import process from "node:process";

import type { Results } from "./compare.ts";
import { compared } from "./libraries/all.ts";
import type { Result } from "./run_scenario.ts";
import type { Scenario } from "./scenario.ts";
import { describe, failureOf } from "./verdict.ts";

const LEGEND =
  `Each library is called as its documentation shows, on a client with default
settings, except that ioredis has \`failoverDetector\` for Sentinel. While a library
reports its lock as held, the client writes to a register on another server every
10 ms. The register reveals overlapping holders, whatever the library reports.

- **✓**: there were never two holders, and the next client got the lock.
- **✗**: the library failed. After **two holders** comes the number of writes from a
  client whose successor already had the lock.
- **told**: how long after the fault the holder learned that it had lost the lock.
- **kept**: the holder kept the lock until it released it.
- **next**: how long the next client took to get the lock, counted from the release
  if there was one, and otherwise from the fault.
- **\\***: no lock on a single server can prevent a second holder here, but a
  resource can reject the first holder's writes by checking
  [fencing tokens](fencing.md). Only writes that the register accepted are counted.
  Only this library runs with fencing, so the totals leave these faults out.
- **–**: the library can't cancel a wait, or PostgreSQL has no such fault.

These results come from a single run. Where only one or two writes were stale,
another run may show none.`;

/**
 * The section, without a heading.
 *
 * @param servers Their names and versions.
 */
export function section(results: Results, servers: string): string {
  const setup = namesIn(results).map((name) => {
    const { packages, usage } = compared[name];
    const own = isOurs(name) ? [versionAt("package.json")] : [];
    const versions = [...own, ...packages.map(installedVersion)];
    return `- **${name}** (${versions.join(", ")}): ${usage}`;
  });
  return [
    faultTable(results),
    LEGEND,
    `Leases last 2 s, or 10 s where the holder has to keep its lock. Measured with \`npm run faults\` on Node ${process.versions.node}, ${servers}.`,
    setup.join("\n"),
  ].join("\n\n");
}

/** The table with its introduction. The faults on which the libraries differ come first. */
export function faultTable(results: Results): string {
  const names = namesIn(results);
  const differing = [...results].filter(hasMixedVerdicts);
  const others = [...results].filter((row) => !hasMixedVerdicts(row));
  const rows = [...differing, ...others].map(([scenario, byLibrary]) => [
    scenario.needsFencing ? `${scenario.title} \\*` : scenario.title,
    ...names.map((name) => {
      const result = byLibrary[name];
      if (result !== undefined) return describe(scenario, result);
      const isPostgres = compared[name].server === "postgres";
      return isPostgres ? `– ${scenario.redisOnly}` : "–";
    }),
  ]);
  const totals = names.map((name) => `**${passedBy(name, results)}**`);
  return [
    `The libraries differ on ${differing.length} of these ${results.size} faults, which come first.`,
    table(
      ["Fault", ...names],
      [...rows, [
        "**✓**, without the faults marked \\*",
        ...totals,
      ]],
    ),
  ].join("\n\n");
}

/** The summary for the README. */
export function summary(results: Results): string {
  const fenced = [...results.keys()].filter((it) => it.needsFencing).length;
  const ours = passedBy("ours", results);
  const scoreOf = (name: string) => parseInt(passedBy(name, results));
  const [best] = namesIn(results).filter((name) => !isOurs(name))
    .sort((a, b) => scoreOf(b) - scoreOf(a));
  const cannotCancel = [...results]
    .some(([{ needsCancel }, byLibrary]) => needsCancel && !byLibrary[best]);
  const skipped = cannotCancel
    ? ", and skips one because it can't cancel a wait"
    : "";
  return `On Redis and Node, this library passes ${ours} [tests with a fault](docs/faults.md), such as a pause, a
restart or a failover. The best of the others passes ${
  passedBy(best, results)
}${skipped}. Another ${fenced} faults defeat any lock
on one server that lacks [fencing tokens](docs/fencing.md).`;
}

function namesIn(results: Results): string[] {
  return Object.keys([...results.values()][0] ?? {});
}

function isOurs(name: string): boolean {
  return name.startsWith("ours");
}

/** Whether one library passed the scenario and another failed it. */
function hasMixedVerdicts(
  [scenario, byLibrary]: [Scenario, Record<string, Result | undefined>],
): boolean {
  const verdicts = Object.values(byLibrary)
    .filter((result) => result !== undefined)
    .map((result) => failureOf(scenario, result) === undefined);
  return new Set(verdicts).size > 1;
}

/**
 * For example, `13 of 22`. This leaves out the faults that don't apply to the library. It also
 * leaves out those that only fencing survives, because the other libraries run without it.
 */
function passedBy(name: string, results: Results): string {
  const all = [...results].flatMap(([scenario, { [name]: result }]) =>
    result === undefined || scenario.needsFencing
      ? []
      : [failureOf(scenario, result)]
  );
  const passed = all.filter((failure) => failure === undefined).length;
  return `${passed} of ${all.length}`;
}

function table(head: readonly string[], rows: readonly string[][]): string {
  return [head, head.map(() => "---"), ...rows]
    .map((cells) => `| ${cells.join(" | ")} |`).join("\n");
}

/** `redlock 5.0.0-beta.2` */
function installedVersion(name: string): string {
  return versionAt(`tools/bench/node_modules/${name}/package.json`);
}

/** Returns the name and the version in the manifest at `path`, from the project's root. */
function versionAt(path: string): string {
  const manifest = new URL(`../../../${path}`, import.meta.url);
  const { name, version } = JSON.parse(readFileSync(manifest, "utf8"));
  return `${name} ${version.replace(/^v/, "")}`;
}
