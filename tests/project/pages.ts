/** Lists the Markdown pages, by their paths from the root. */
import { readdirSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

export const ROOT = fileURLToPath(new URL("../../", import.meta.url));

export const pages = [
  ...["README.md", "CONTRIBUTING.md", "CHANGELOG.md"],
  ...["cli/README.md", "nest/README.md"],
  ...readdirSync(join(ROOT, "docs"), { recursive: true })
    .map((path) => join("docs", String(path)))
    .filter((path) => path.endsWith(".md")),
];
