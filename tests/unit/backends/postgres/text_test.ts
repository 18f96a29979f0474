/** Any string can be encoded for PostgreSQL. */
import { assertEquals } from "@std/assert";

import {
  escapeText,
  toSqlLiteral,
  unescapeText,
} from "../../../../src/backends/postgres/text.ts";
import { test } from "../../../support/test.ts";

test("any text can be encoded for PostgreSQL, and decoded unchanged", () => {
  for (const text of ["", "a", "\0", "\\0", "\\\\0\0", "it's", "ключ:🔑"]) {
    assertEquals(unescapeText(escapeText(text)), text);
    assertEquals(escapeText(text).includes("\0"), false);
    // Clients may interpret a quote, a question mark or a dollar sign, so none may be left.
    assertEquals(
      /^(?:'[^'?$\\]*'|[^?$\\]*)$/.test(toSqlLiteral(text)),
      true,
      text,
    );
  }
});
