/**
 * The benchmark, from nothing but Node and npm: under Node, or under several
 * runtimes, one after the other. It writes tools/bench/results.json; the tables and the
 * chart of the documentation are made from that by `--docs`.
 *
 *     node tools/bench/run.mjs
 *     node tools/bench/run.mjs --docs
 *     node tools/bench/run.mjs --runtime node,deno,bun --suite many_keys --quick
 *
 * The server is the one at REDIS_URL, or else one of its own.
 */
import { spawn } from "node:child_process";
import { join } from "node:path";
import process from "node:process";
import { pathToFileURL } from "node:url";
import { parseArgs } from "node:util";

import {
  bringBenchPackages,
  bringBun,
  bringDeno,
  bringPackages,
  bringPostgres,
  bringRedis,
  ROOT,
} from "../bring.mjs";

const { runtime, suite, quick, docs } = parseArgs({
  options: {
    runtime: { type: "string", default: "node" },
    suite: { type: "string" },
    quick: { type: "boolean", default: false },
    docs: { type: "boolean", default: false },
  },
}).values;

const runners = {
  node: async () => {
    const tsx = join(await bringPackages(), "tsx", "dist", "loader.mjs");
    return [process.execPath, "--import", pathToFileURL(tsx).href];
  },
  deno: async () => [
    await bringDeno(),
    ...["run", "-A", "--no-config", "--no-lock"],
    // The same files as for the other two, and none of the root's: its
    // deno.json speaks of other versions of the clients.
    "--node-modules-dir=manual",
  ],
  bun: async () => [await bringBun(), "run"],
};

const chosen = runtime.split(",");
const unknown = chosen.find((name) => !Object.hasOwn(runners, name));
if (unknown !== undefined) {
  const known = Object.keys(runners).join(", ");
  console.error(`Unknown runtime "${unknown}"; expected one of ${known}`);
  process.exit(2);
}

if (docs) {
  const [program, ...args] = await runners.node();
  process.exit(
    await run(program, [...args, join("tools", "bench", "document.ts")]),
  );
}

await bringBenchPackages();
// A new process loads what users install.
await run(process.execPath, [join("tools", "build.mjs")]);
if (!process.env.REDIS_URL) await bringRedis();
await bringPostgres();
for (const name of chosen) {
  const [program, ...args] = await runners[name]();
  const code = await run(program, [
    ...args,
    join("tools", "bench", "main.ts"),
    ...suite === undefined ? [] : ["--suite", suite],
    ...quick ? ["--quick"] : [],
  ]);
  if (code !== 0) process.exitCode = 1;
}

/** Runs it in the root, talking to the same terminal; gives its exit code. */
function run(program, args) {
  // the packages of tools/bench, and not those of the tests.
  const settings = join(ROOT, "tools", "bench", "tsconfig.json");
  const env = { ...process.env, TSX_TSCONFIG_PATH: settings };
  return new Promise((resolve) => {
    const child = spawn(program, args, { cwd: ROOT, env, stdio: "inherit" });
    child.on("error", (error) => {
      console.error(error.message);
      resolve(1);
    });
    child.on("exit", (code) => resolve(code ?? 1));
  });
}
