/** The program did not run for a while, and its timers are due before it reads an answer. */
import { assertEquals } from "@std/assert";

import { LockLostError } from "@dreamer/utils/lock";
import { stall } from "../../tests/support/stall.ts";
import { test } from "../../tests/support/test.ts";
import { lossOf } from "../src/lock/hold.ts";

test("an answer counts that came while the program was suspended", async () => {
  const loss = new LockLostError("k", "deleted");
  const answer = new Promise((_, reject) =>
    setTimeout(() => {
      stall(700);
      setTimeout(() => reject(loss), 0);
    }, 0)
  );
  assertEquals(await lossOf(answer, 500), loss);
});

test("without an answer, a program that was suspended still goes on", async () => {
  const waiting = lossOf(new Promise(() => {}), 10);
  stall(200);
  assertEquals(await waiting, undefined);
});
