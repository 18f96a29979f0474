/** A lock that this process never released says nothing about the next call for its key. */
import { assertEquals } from "@std/assert";

import { acquireLock, type Backend, forceRelease } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../src/core/common/clock.ts";
import { FakeClock } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

const SERVERS = [["slow", 300, "granted"], [
  "silent",
  1e6,
  "LOCK_BACKEND",
]] as const;

for (const end of ["expired", "was released by force"]) {
  for (const [name, delayMs, outcome] of SERVERS) {
    test(`a lock that ${end} is not called taken at a ${name} server`, async () => {
      const clock = new FakeClock();
      const on: Backend = Object.assign(memory({ clock }), { isLocal: false });
      const options = { ttl: 10, waitMs: 100 };
      await acquireLock(on, "k", options);
      await clock.advance(end === "expired" ? 11_000 : 1_000);
      await forceRelease(on, "k");
      const [{ tryAcquire }, { enqueue }] = [on, on.queue!];
      const late = <T>(send: () => Promise<T>) =>
        pause(clock, delayMs).then(send);
      on.tryAcquire = (claim) => late(() => tryAcquire.call(on, claim));
      on.queue!.enqueue = (...args) =>
        late(() => enqueue.apply(on.queue, args));
      const next = acquireLock(on, "k", options)
        .then(() => "granted", (error) => error.code);
      await clock.advance(6_000);
      assertEquals(await next, outcome);
    });
  }
}
