/** No link to a page is broken, whether in a page or in code, and an index leads to each page. */
import { assert, assertEquals } from "@std/assert";
import { existsSync, globSync, readFileSync } from "node:fs";
import { basename, dirname, join, relative } from "node:path";

import { test } from "../../support/test.ts";
import { pages, ROOT } from "./pages.ts";

/** Returns the anchor of each heading of a page, as GitHub and JSR generate it. */
function anchorsOf(path: string): string[] {
  const text = readFileSync(join(ROOT, path), "utf8")
    .replace(/^```.*?^```/gms, "");
  return [...text.matchAll(/^#+ (.*)$/gm)].map(([, heading]) =>
    toAnchor(heading)
  );
}

function toAnchor(heading: string): string {
  return heading.replace(/\[([^\]]*)\]\([^)]*\)/g, "$1").toLowerCase()
    .replace(/[^\p{L}\p{N}\s_-]/gu, "").trim().replace(/\s/g, "-");
}

function exists(path: string, anchor: string | undefined): boolean {
  return existsSync(join(ROOT, path)) &&
    (anchor === undefined || anchorsOf(path).includes(anchor));
}

/** Matches a page or an example, and a heading of the page that is named before or after it. */
const MENTION =
  /(?:"(?<before>[^"]{1,60})" in `?(?=docs))?(?<![\w/])(?<path>docs\/[\w/-]+\.md|(?:nest\/)?examples\/[\w/]+\.ts)(?:#(?<anchor>[\w-]+)|`?, under "(?<after>[^"]+)")?/g;

test("links between pages lead to a file, and to a heading if they name one", () => {
  const broken: string[] = [];
  for (const page of pages) {
    const links = readFileSync(join(ROOT, page), "utf8")
      .replace(/^```.*?^```/gms, "")
      .matchAll(/\]\((?!\w+:)([^)#\s]*)(?:#([^)\s]*))?\)/g);
    for (const [link, path, anchor] of links) {
      const target = path === "" ? page : join(dirname(page), path);
      if (!exists(target, anchor)) broken.push(`${page}: ${link.slice(1)}`);
    }
  }
  assertEquals(broken, []);
});

test("each page, heading and example that a message or a comment names exists", () => {
  const files = globSync([
    "mod.ts",
    "{src,cli,nest,examples,tools,tests}/**/*.{ts,mjs,cjs}",
    "examples/kubernetes/*",
  ], { cwd: ROOT, exclude: ["**/node_modules", "**/dist"] });
  const mentions = files.flatMap((file) => {
    // Join the lines of comments, because a mention can be wrapped.
    const text = readFileSync(join(ROOT, file), "utf8")
      .replace(/\n\s*(?:\*|\/\/|#) /g, " ");
    return [...text.matchAll(MENTION)].map(({ groups }) => {
      const { path, before, after, anchor } = groups!;
      const heading = before ?? after;
      return { file, path, anchor: heading ? toAnchor(heading) : anchor };
    });
  });
  assert(mentions.some(({ anchor }) => anchor !== undefined));
  assertEquals(
    mentions.filter(({ path, anchor }) => !exists(path, anchor)),
    [],
  );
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
