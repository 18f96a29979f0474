/** How each runtime runs test files, and how it says what came of them. */
import { join } from "node:path";
import process from "node:process";

import { bringPackages, capture } from "./bring.mjs";
import { compile } from "./compile.mjs";

export const RUNTIMES = ["deno", "bun", "node"];

/** Loads several files as one program: see there. */
const TOGETHER = "tests/support/together.ts";

/**
 * A process for `files`, paths from the root; several of them share it.
 *
 * @param scripts What Node needs compiled: the tests, and what they start.
 */
export function testRun(runtime, files, scripts) {
  return {
    title: `${files} under ${runtime}`,
    program: runtime,
    ...runners[runtime](files, scripts),
  };
}

const runners = {
  deno: (files) => ({
    needs: [...serversOf(files), "denoPackages"],
    // The step "types" has checked them.
    prepare: () => ({
      args: ["test", "-A", "--no-check", entryOf(files)],
      env: { TEST_FILES: files.join() },
    }),
    count: countDeno,
  }),
  bun: (files) => ({
    needs: [...serversOf(files), "packages"],
    prepare: async () => ({
      // Its own limit, which comes before those of the tests: see support/test.ts.
      // With the dot they are paths; without, patterns that match more.
      args: [
        "test",
        "--timeout",
        "130000",
        ...files.map((file) => `./${file}`),
      ],
      env: files[0].startsWith("cli/")
        ? { CLI_BINARY: await (building ??= buildBinary()) }
        : {},
    }),
    count: countBun,
  }),
  node: (files, scripts) => ({
    needs: [...serversOf(files), "packages"],
    async prepare() {
      const places = await (compiling ??= compile(scripts));
      return {
        args: [
          "--enable-source-maps",
          // It would end them before all files that share a process are loaded.
          ...files.length === 1 ? ["--test-force-exit"] : [],
          ...["--test-reporter=spec", places[entryOf(files)]],
        ],
        env: { COMPILED: JSON.stringify(places), TEST_FILES: files.join() },
      };
    },
    count: countNode,
  }),
};

/** Only files that say so need PostgreSQL. */
function serversOf(files) {
  const needsPostgres = files.some((file) => file.includes("postgres"));
  return ["redis", ...needsPostgres ? ["postgres"] : []];
}

/** What comes of compiling for Node: once for all processes. */
let compiling;
/** The same of building lock-cli as a binary. */
let building;

async function buildBinary() {
  const program = join(await bringPackages(), ".cache", "lock-cli");
  const args = ["tools/build_cli.mjs", "--binary", program];
  const { code, output } = await capture(process.execPath, args);
  if (code !== 0) throw new Error(output);
  return program;
}

function entryOf(files) {
  return files.length === 1 ? files[0] : TOGETHER;
}

/** `ok | 3 passed (2 steps) | 0 failed | 1 ignored (83ms)` */
export function countDeno(output) {
  const line = output.match(/^(?:ok|FAILED) \| \d+ passed.*$/gm)?.at(-1) ?? "";
  return {
    passed: numberBefore(" passed", line),
    failed: numberBefore(" failed", line),
    skipped: numberBefore(" ignored", line),
  };
}

/** ` 3 pass`, ` 1 skip`, ` 0 fail`, ` 1 error`, each on a line of its own. */
function countBun(output) {
  const lines = output.match(/^ \d+ (?:pass|skip|todo|fail|errors?)$/gm) ?? [];
  const end = lines.join("\n");
  return {
    passed: numberBefore(" pass", end),
    failed: numberBefore(" fail", end) + numberBefore(" error", end),
    skipped: numberBefore(" skip", end) + numberBefore(" todo", end),
  };
}

/** `ℹ pass 3`, or with another sign, and so on. */
function countNode(output) {
  const read = (name) =>
    Number(
      [...output.matchAll(new RegExp(`^\\S ${name} (\\d+)$`, "gm"))]
        .at(-1)?.[1] ?? 0,
    );
  return {
    passed: read("pass"),
    failed: read("fail") + read("cancelled"),
    skipped: read("skipped") + read("todo"),
  };
}

function numberBefore(word, text) {
  return Number(new RegExp(`(\\d+)${word}`).exec(text)?.[1] ?? 0);
}
