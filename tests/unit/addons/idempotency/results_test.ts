/** The result of `runIdempotent()` is stored as UTF-8, which other versions read. */
import { assertEquals } from "@std/assert";
import { Buffer } from "node:buffer";

import {
  decodeResult,
  encodeResultOrReportError,
} from "../../../../src/addons/idempotency/results.ts";
import { neverCalled } from "../../../support/errors.ts";
import { test } from "../../../support/test.ts";

test("a text is stored as UTF-8, even if Latin-1 has all its characters", () => {
  for (const text of ["\x7f", "\x80", "café", "30 €", "😀"]) {
    const { headers, base64 } = encodeResultOrReportError(text, neverCalled);
    assertEquals(base64, Buffer.from(text).toString("base64"));
    assertEquals(decodeResult(headers, base64!), text);
  }
});
