/**
 * Serves the status page with sample locks that keep changing:
 *
 *     npm run demo -- --page
 *     deno run -A tools/demo/page.ts
 */
import { spawn } from "node:child_process";
import process from "node:process";

import { lockPage } from "@dreamer/utils/lock/page";
import { servePage } from "../../tests/support/web/page_server.ts";
import { createSampleLocks } from "./sample_locks.ts";

const page = lockPage(await createSampleLocks(), { canRelease: () => true });
const { url } = await servePage(page, Number(process.env.PORT ?? 0));
console.log(`The status page is at ${url}\nPress Ctrl-C to stop.`);
if (process.stdout.isTTY) openBrowser();

/** Opens the page. A failure is ignored, because the machine may have no desktop. */
function openBrowser(): void {
  const [command, ...args] = process.platform === "darwin"
    ? ["open"]
    : process.platform === "win32"
    ? ["cmd", "/c", "start"]
    : ["xdg-open"];
  spawn(command, [...args, url], { stdio: "ignore" }).on("error", () => {});
}
