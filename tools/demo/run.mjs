/**
 * Runs the demo under Node, and installs only the packages that it needs:
 *
 *     npm run demo              # workers that wait for a lock
 *     npm run demo -- --page    # the status page
 */
import { spawn } from "node:child_process";
import process from "node:process";

import { installDemoPackages, installRedis, ROOT } from "../install.mjs";
import { compile } from "../compile.mjs";

const args = process.argv.slice(2);
const isPage = args.includes("--page");
const script = isPage ? "tools/demo/page.ts" : "tools/demo/main.ts";
await installDemoPackages();
// If Redis can't be installed, the demo runs in memory and explains why.
if (!isPage && !process.env.REDIS_URL) await installRedis().catch(() => {});
const compiled = await compile(
  [script, "tools/demo/worker.ts"],
  "tools/demo/packages",
);
const child = spawn(
  process.execPath,
  ["--enable-source-maps", compiled[script], ...args],
  {
    cwd: ROOT,
    env: { ...process.env, COMPILED: JSON.stringify(compiled) },
    stdio: "inherit",
  },
);
child.on("exit", (code) => process.exitCode = code ?? 1);
// This process stays alive until the demo has cleaned up. It doesn't forward SIGINT, because the
// demo gets that from the terminal, and a second one would make it exit immediately.
for (const name of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.removeAllListeners(name);
  process.on(name, () => name === "SIGINT" || child.kill(name));
}
