/** Moving the packages to another scope changes their names, and nothing that has to stay. */
import { assertEquals, assertMatch } from "@std/assert";
import { readFileSync } from "node:fs";

import { SETUP } from "@dreamer/utils/lock/postgres";
import { withScope } from "../../../tools/release/scope.mjs";
import { test } from "../../support/test.ts";

const read = (file: string) =>
  readFileSync(new URL(`../../../${file}`, import.meta.url), "utf8");
const [scope] = JSON.parse(read("package.json")).name.split("/");
const moved = (text: string): string => withScope(text, scope, "@elsewhere");

test("another scope renames all three packages, and the name that the version tool searches for", () => {
  assertEquals(
    ["", "cli/", "nest/"].map((folder) =>
      JSON.parse(moved(read(`${folder}deno.json`))).name
    ),
    ["@elsewhere/utils", "@elsewhere/lock-cli", "@elsewhere/lock-nest"],
  );
  assertMatch(moved(read("tools/release/version.mjs")), /@elsewhere\\\/utils/);
});

test("another scope leaves the SQL and the diagnostics channels as they are", () => {
  assertEquals(moved(SETUP), SETUP);
  assertMatch(
    moved(read("src/addons/diagnostics/mod.ts")),
    /"dreamer:lock:acquired"/,
  );
});

test("another scope leaves the name of the original module as it is", () => {
  for (const page of ["tools/release/README.md", "docs/migrate/README.md"]) {
    assertEquals(moved(read(page)).match(/@dreamer[/]/g)?.length, 1, page);
  }
  const sentence = `\`jsr:${scope}/utils\` is an older\nmodule`;
  assertEquals(moved(sentence), sentence);
});
