/** Checks that a call is still waiting. */
import { assertEquals } from "@std/assert";

import { settle } from "./time/fake_clock.ts";

/**
 * Fails if `promise` has settled once all work that needs no timer or reply has finished. On a real
 * server, first wait for a sign that the request has arrived, such as its entry in the queue.
 */
export async function assertPending(promise: Promise<unknown>): Promise<void> {
  const outcome = await Promise.race([
    Promise.allSettled([promise]).then(([outcome]) => outcome),
    settle().then(() => "pending"),
  ]);
  assertEquals(outcome, "pending", "the promise has already settled");
}
