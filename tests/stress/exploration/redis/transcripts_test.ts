/** The transcripts in the design notes show what the library really sends. */
import { assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";

import { test } from "../../../support/test.ts";
import { PAGE, recordPage } from "./transcripts.ts";

test("the transcripts are up to date", async () => {
  assertEquals(
    readFileSync(PAGE, "utf8"),
    await recordPage(),
    "run deno run -A tests/stress/exploration/redis/transcripts.ts",
  );
});
