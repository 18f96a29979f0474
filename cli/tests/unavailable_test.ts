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

test("the reason is not taken from a name in the server's reply", () => {
  const text = 'database "certificates" does not exist';
  const error = Object.assign(new Error(text), { code: "3D000" });
  assertEquals(reasonOf(error), "it has no such database (3D000)");
});

test("a quorum has the reason of its first server that failed", () => {
  const silent = new LockBackendError("k", "no answer from the server");
  const cause = new AggregateError([silent], "servers 1 and 2 of 3 failed");
  assertEquals(
    reasonOf(new LockBackendError("k", "failed", cause)),
    "no answer",
  );
});

test("the reason is not taken from the path of a socket", () => {
  const error = Object.assign(new Error("connect ENOENT issuer.sock"), {
    code: "ENOENT",
  });
  assertEquals(reasonOf(error), "there is no such socket (ENOENT)");
});
