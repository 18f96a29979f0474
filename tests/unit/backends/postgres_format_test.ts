/** docs/design/postgres.md has the tables and functions that `SETUP` makes. */
import { assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";

import { SETUP } from "@dreamer/utils/lock/postgres";
import { FUNCTIONS, VERSION } from "../../../src/backends/postgres/schema.ts";
import {
  decode,
  encode,
  literal,
} from "../../../src/backends/postgres/text.ts";
import { test } from "../../support/test.ts";

const page = readFileSync(
  new URL("../../../docs/design/postgres.md", import.meta.url),
  "utf8",
);
const namesIn = (text: string) =>
  [...text.matchAll(/`(\w+)/g)].map(([, name]) => name);
const section = (title: string) =>
  page.split(`\n## ${title}\n`)[1].split("\n## ")[0];
/** The cells of the rows of a table. */
const rowsIn = (text: string) =>
  text.split("\n").filter((line) => line.startsWith("| `"))
    .map((line) => line.split("|").map((cell) => cell.trim()).slice(1));

test("the page of the PostgreSQL format has every table and column", () => {
  const tables = [
    ...SETUP.matchAll(
      /CREATE TABLE IF NOT EXISTS dreamer_lock\.(\w+) \((.*?)\n?\)(?: WITH|;)/gs,
    ),
  ].map(([, name, columns]) => [
    name,
    [...columns.matchAll(
      /(?:^|\n) *([a-z]\w*) +(?:text|bigint|int|jsonb|float8|boolean)\b/g,
    )]
      .map(([, column]) => column),
  ]);
  assertEquals(
    rowsIn(section("Tables")).map(([name, columns]) => [
      ...namesIn(name),
      namesIn(columns),
    ]),
    tables,
  );
});

test("the page of the PostgreSQL format has every function and its version", () => {
  const described = rowsIn(section("Functions"))
    .flatMap(([names]) => namesIn(names));
  assertEquals(described.sort(), [...FUNCTIONS, "guard"].sort());
  assertEquals(page.startsWith(`# PostgreSQL: format ${VERSION}\n`), true);
});

test("any text reaches PostgreSQL, and comes back as it was", () => {
  for (const text of ["", "a", "\0", "\\0", "\\\\0\0", "it's", "ключ:🔑"]) {
    assertEquals(decode(encode(text)), text);
    assertEquals(encode(text).includes("\0"), false);
    // No quote, question mark or dollar sign, which clients may take for more.
    assertEquals(/^(?:'[^'?$\\]*'|[^?$\\]*)$/.test(literal(text)), true, text);
  }
});

test("SETUP has nothing that a tool for migrations or a setting reads in another way", () => {
  assertEquals(SETUP.match(/.*[?\\].*/g), null);
});
