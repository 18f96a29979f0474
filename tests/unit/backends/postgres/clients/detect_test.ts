/** Versions of `Bun.sql` that mix up replies are refused. */
import { assertThrows } from "@std/assert";

import { throwIfBunTooOld } from "../../../../../src/backends/postgres/clients/detect.ts";
import { test } from "../../../../support/test.ts";

test("Bun.sql is refused before 1.4, with an error that names the version and the fix", () => {
  for (const version of ["1.2.23", "1.3.14"]) {
    assertThrows(
      () => throwIfBunTooOld({ Bun: { version } }),
      TypeError,
      `Bun ${version} can mix up replies, so it is unsafe for locks. Use Bun 1.5`,
    );
  }
  for (const version of ["1.4.0", "1.30.0", "2.0.0"]) {
    throwIfBunTooOld({ Bun: { version } });
  }
  throwIfBunTooOld({});
});
