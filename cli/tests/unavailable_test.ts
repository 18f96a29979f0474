/** Why a server can't be used, in words. */
import { assertEquals } from "@std/assert";

import { LockBackendError } from "@dreamer/utils/lock";
import { test } from "../../tests/support/test.ts";
import { reasonOf } from "../src/unavailable.ts";

test("the reason is not taken from the name of a key", () => {
  for (const key of ["renew-certificate", "job:EXPORT", "invalid password"]) {
    const text =
      `Cannot acquire "${key}": no answer from the server in 5000 ms`;
    assertEquals(reasonOf(new LockBackendError(key, text)), "no answer");
  }
});
