/** Any string can be encoded for PostgreSQL. */
import { assertEquals } from "@std/assert";

import {
  decode,
  encode,
  literal,
} from "../../../../src/backends/postgres/text.ts";
import { test } from "../../../support/test.ts";

test("any text reaches PostgreSQL, and comes back as it was", () => {
  for (const text of ["", "a", "\0", "\\0", "\\\\0\0", "it's", "ключ:🔑"]) {
    assertEquals(decode(encode(text)), text);
    assertEquals(encode(text).includes("\0"), false);
    // No quote, question mark or dollar sign, which clients may take for more.
    assertEquals(/^(?:'[^'?$\\]*'|[^?$\\]*)$/.test(literal(text)), true, text);
  }
});
