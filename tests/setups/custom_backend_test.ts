/** Runs the contract on a backend that has only the required members. */
import { assertMatch, assertRejects, assertThrows } from "@std/assert";

import { acquireLock, DistributedLock } from "@dreamer/utils/lock";
import { FakeClock } from "../support/time/fake_clock.ts";
import { minimalBackend } from "../support/models/minimal_backend.ts";
import { test } from "../support/test.ts";
import { lockContract } from "../contracts/lock.ts";

lockContract("a minimal backend", () => {
  const clock = new FakeClock();
  const on = minimalBackend(clock);
  return Promise.resolve({
    on,
    pass: (ms: number) => clock.advance(ms),
    keysLeft: () => Promise.resolve(0),
    remove: (key: string) => Promise.resolve(on.remove(key)),
    [Symbol.asyncDispose]: () => Promise.resolve(),
  });
}, { hasFakeClock: true, isMinimal: true });

test("a lock can't be handed over on a backend that can't change its owner", async () => {
  const on = minimalBackend(new FakeClock());
  const lock = await acquireLock(on, "k");
  const { message } = assertThrows(() => lock.toJSON(), TypeError);
  assertMatch(message, /^Cannot hand over "k": .+ a map/);
  lock.assertHeld();
  const json = { key: "k", owner: lock.owner, ttl: 30, autoExtend: false };
  await assertRejects(() => DistributedLock.resume(on, json), TypeError);
  await lock.release();
});
