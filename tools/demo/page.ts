/**
 * The page for locks, on a living scene:
 *
 *     npm run demo -- --page
 *     deno run -A tools/demo/page.ts
 */
import { spawn } from "node:child_process";
import process from "node:process";

import { lockPage } from "@dreamer/utils/lock/page";
import { servePage } from "../../tests/support/page_server.ts";
import { openScene } from "./scene.ts";

const page = lockPage(await openScene(), { canRelease: () => true });
const { url } = await servePage(page, Number(process.env.PORT ?? 0));
console.log(`${url}\nCtrl-C ends it.`);
if (process.stdout.isTTY) openBrowser();

/** Without a desktop there is nothing to open it with. */
function openBrowser(): void {
  const [command, ...args] = process.platform === "darwin"
    ? ["open"]
    : process.platform === "win32"
    ? ["cmd", "/c", "start"]
    : ["xdg-open"];
  spawn(command, [...args, url], { stdio: "ignore" }).on("error", () => {});
}
