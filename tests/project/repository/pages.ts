/** Lists the Markdown pages, by their paths from the root. */
import { fileURLToPath } from "node:url";

export { PAGES as pages } from "../../../tools/release/pages.mjs";

export const ROOT = fileURLToPath(new URL("../../../", import.meta.url));
