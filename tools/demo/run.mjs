/**
 * Runs the demo under Node, with no more packages than it needs:
 *
 *     npm run demo              # workers that wait for a lock
 *     npm run demo -- --page    # the page for locks
 */
import { spawn } from "node:child_process";
import process from "node:process";

import { installDemoPackages, installRedis, ROOT } from "../install.mjs";
import { compile } from "../compile.mjs";

const args = process.argv.slice(2);
const isPage = args.includes("--page");
const script = isPage ? "tools/demo/page.ts" : "tools/demo/main.ts";
await installDemoPackages();
// Where none can be had, it runs in memory and says why.
if (!isPage && !process.env.REDIS_URL) await installRedis().catch(() => {});
const places = await compile(
  [script, "tools/demo/worker.ts"],
  "tools/demo/packages",
);
const child = spawn(
  process.execPath,
  ["--enable-source-maps", places[script], ...args],
  {
    cwd: ROOT,
    env: { ...process.env, COMPILED: JSON.stringify(places) },
    stdio: "inherit",
  },
);
child.on("exit", (code) => process.exitCode = code ?? 1);
// The demo has things to put away, so we outlast it. Ctrl-C it hears from the
// terminal by itself, and would take a second one for impatience.
for (const name of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.removeAllListeners(name);
  process.on(name, () => name === "SIGINT" || child.kill(name));
}
