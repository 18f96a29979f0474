/**
 * Measures the time from starting lock-cli until its command runs under the lock, and compares it
 * with the startup time of each runtime:
 *
 *     REDIS_URL=redis://localhost node tools/cli_start.mjs [ROUNDS]
 */
import { spawn } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";

import { installBun, installDeno } from "./install.mjs";
import { capture, ROOT } from "./support/programs.mjs";

const rounds = Number(process.argv[2] ?? 20);
const folder = mkdtempSync(join(tmpdir(), "lock-start-"));
const emptyScript = join(folder, "empty.mjs");
const file = join(folder, "lock-cli.mjs");
const binary = join(folder, "lock-cli");
writeFileSync(emptyScript, `process.stdout.write("x");`);
for (const args of [[file], ["--binary", binary]]) {
  const tool = join(ROOT, "tools", "build_cli.mjs");
  const { code, output } = await capture(process.execPath, [tool, ...args]);
  if (code !== 0) throw new Error(output);
}
const [deno, bun] = await Promise.all([installDeno(), installBun()]);
const source = join(ROOT, "cli", "mod.ts");
const command = ["run", "lock:start-time", "--", "echo", "x"];
const subjects = {
  "deno, empty script": [deno, "run", "-A", emptyScript],
  "deno run cli/mod.ts": [deno, "run", "-A", source, ...command],
  "node, empty script": [process.execPath, emptyScript],
  "node lock-cli.mjs": [process.execPath, file, ...command],
  "bun, empty script": [bun, emptyScript],
  "bun cli/mod.ts": [bun, source, ...command],
  "binary": [binary, ...command],
};

/** Returns the milliseconds until the program's first output. */
function timeOf([program, ...args]) {
  return new Promise((resolve, reject) => {
    const startedAt = performance.now();
    const child = spawn(program, args, { cwd: ROOT });
    let ms;
    child.stdout.once("data", () => ms = performance.now() - startedAt);
    let stderr = "";
    child.stderr.on("data", (text) => stderr += text);
    child.on("close", () => ms ? resolve(ms) : reject(new Error(stderr)));
  });
}

try {
  const times = {};
  for (let round = -1; round < rounds; round++) {
    for (const [name, argv] of Object.entries(subjects)) {
      const ms = await timeOf(argv);
      // The first round only warms up the caches.
      if (round >= 0) (times[name] ??= []).push(ms);
    }
  }
  for (const [name, all] of Object.entries(times)) {
    all.sort((a, b) => a - b);
    const [minimum, median] = [all[0], all[all.length >> 1]]
      .map((ms) => `${ms.toFixed(0)} ms`.padStart(7));
    console.log(`${name.padEnd(20)} median ${median}, minimum ${minimum}`);
  }
} finally {
  rmSync(folder, { recursive: true, force: true });
}
