/**
 * Puts our lock and those of other libraries through the same faults, from
 * nothing but Node and npm. What it needs, it brings; every server and process
 * is its own.
 *
 *     node tools/faults.mjs
 *     node tools/faults.mjs --library ours,redlock --scenario suspended
 *     node tools/faults.mjs --write        # puts the table into the docs
 *     node tools/faults.mjs --seconds 3600 # random faults, ours only
 *     node tools/faults.mjs --seconds 3600 --on postgres
 *     node tools/faults.mjs --judge FILE   # the history of a failed round
 */
import { spawn } from "node:child_process";
import process from "node:process";

import {
  installBenchPackages,
  installDeno,
  installPostgres,
  installRedis,
  ROOT,
} from "./install.mjs";
import { compile } from "./compile.mjs";

const MAIN = "tests/stress/main.ts";
const PROCESSES = [
  "tests/stress/comparison/client_process.ts",
  "tests/stress/soak/worker_process.ts",
];
const PAGES = ["docs/benchmarks.md", "README.md"];

await installBenchPackages();
await installRedis();
await installPostgres();
const places = await compile([MAIN, ...PROCESSES], "tools/bench");
const args = process.argv.slice(2);
const code = await run(
  process.execPath,
  ["--enable-source-maps", places[MAIN], ...args],
  { COMPILED: JSON.stringify(places) },
);
if (args.includes("--write")) {
  await run(await installDeno(), ["fmt", "--quiet", ...PAGES]);
}
process.exitCode = code;

/** Runs it in the root, talking to the same terminal; gives its exit code. */
function run(program, args, env = {}) {
  return new Promise((resolve) => {
    const child = spawn(program, args, {
      cwd: ROOT,
      env: { ...process.env, ...env },
      stdio: "inherit",
    });
    process.on("exit", () => child.kill());
    child.on("error", (error) => {
      console.error(error.message);
      resolve(1);
    });
    child.on("exit", (code) => resolve(code ?? 1));
  });
}
