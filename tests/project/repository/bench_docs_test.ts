/** The documentation shows the latest results of the benchmark. */
import { assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";

import { documents, readResults } from "../../../tools/bench/document.ts";
import { test } from "../../support/test.ts";

test("the tables and the chart match results.json (if not, run npm run bench:docs)", () => {
  for (const [path, text] of documents(readResults())) {
    const file = new URL(`../../../${path}`, import.meta.url);
    assertEquals(readFileSync(file, "utf8"), text, path);
  }
});
