/** No link between the pages is broken, and an index leads to each page. */
import { assertEquals } from "@std/assert";
import { existsSync, readFileSync } from "node:fs";
import { basename, dirname, join, relative } from "node:path";

import { test } from "../../support/test.ts";
import { pages, ROOT } from "./pages.ts";

/** Returns the anchor of each heading of a page, as GitHub and JSR generate it. */
function anchorsOf(path: string): string[] {
  const text = readFileSync(join(ROOT, path), "utf8")
    .replace(/^```.*?^```/gms, "");
  return [...text.matchAll(/^#+ (.*)$/gm)].map(([, heading]) =>
    heading.replace(/\[([^\]]*)\]\([^)]*\)/g, "$1").toLowerCase()
      .replace(/[^\p{L}\p{N}\s_-]/gu, "").trim().replace(/\s/g, "-")
  );
}

test("links between pages lead to a file, and to a heading if they name one", () => {
  const broken: string[] = [];
  for (const page of pages) {
    const links = readFileSync(join(ROOT, page), "utf8")
      .replace(/^```.*?^```/gms, "")
      .matchAll(/\]\((?!\w+:)([^)#\s]*)(?:#([^)\s]*))?\)/g);
    for (const [link, path, anchor] of links) {
      const target = path === "" ? page : join(dirname(page), path);
      const isThere = existsSync(join(ROOT, target)) &&
        (anchor === undefined || anchorsOf(target).includes(anchor));
      if (!isThere) broken.push(`${page}: ${link.slice(1)}`);
    }
  }
  assertEquals(broken, []);
});

test("each page of the manual is in the index of its folder, and each folder in the main index", () => {
  const isListed = (page: string) => {
    const folder = dirname(page);
    const isIndex = basename(page) === "README.md";
    const index = join(isIndex ? dirname(folder) : folder, "README.md");
    const link = `](${relative(dirname(index), page)})`;
    return readFileSync(join(ROOT, index), "utf8").includes(link);
  };
  const manual = pages.filter((page) => page.startsWith("docs/"));
  assertEquals(manual.filter((page) => !isListed(page)), []);
});
