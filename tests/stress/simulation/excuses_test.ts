/** The manual has each sentence with which the simulation or the exploration excuses an outcome. */
import { assert, assertEquals } from "@std/assert";
import { readdirSync, readFileSync } from "node:fs";

import { test } from "../../support/test.ts";

const STRESS = new URL("../", import.meta.url);
const DOCS = new URL("../../../docs/", import.meta.url);
const QUOTE = /^ *\/\/ ([\w-]+\.md): "(.+)"$/gm;

/** Returns a page without its line breaks, padding and the targets of its links. */
function textOf(page: string): string {
  return readFileSync(new URL(page, DOCS), "utf8")
    .replace(/\[([^\]]+)\]\([^)]+\)/g, "$1").replace(/\s+/g, " ");
}

test("each excuse quotes a sentence that the manual has", () => {
  const quotes = readdirSync(STRESS, { recursive: true, encoding: "utf8" })
    .filter((file) => file.endsWith(".ts"))
    .map((file) => readFileSync(new URL(file, STRESS), "utf8"))
    .flatMap((code) => [...code.matchAll(QUOTE)]);
  assert(quotes.length > 20);
  const missing = quotes
    .filter(([, page, sentence]) => !textOf(page).includes(sentence));
  assertEquals(missing.map(([comment]) => comment.trim()), []);
});
