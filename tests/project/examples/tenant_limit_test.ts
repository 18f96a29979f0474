/** The recipe "Several at once" runs work only while it has both of its permits. */
import { assert, assertEquals, assertRejects, assertThrows } from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  forceRelease,
  lockKey,
  LockLostError,
  type LockOptions,
  type LockTarget,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../support/test.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { readPage } from "./page_code.ts";

type Permits = Pick<DistributedLock, "signal" | "assertHeld">;

const [, recipe] = /tenant_limit\.ts -->\n\n```ts ignore\n(.*?)```/s
  .exec(readPage("recipes.md"))!;
const run = new Function(
  "withLock",
  "lockKey",
  "redis",
  "tenant",
  "call",
  recipe,
);
const limited = (
  on: LockTarget,
  call: (permits: Permits) => unknown,
  lock: unknown = withLock,
) => run(lock, lockKey, on, "ann", call) as Promise<unknown>;

/** Long enough for the next renewal, which finds a forced release. */
const RENEWAL_MS = 4_000;

test("the call stops waiting for the common permit when it loses the tenant's", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  for (let i = 0; i < 4; i++) await acquireLock(on, "lock:api", { permits: 4 });
  let outcome: unknown;
  limited(on, () => outcome = "started").catch((error) => outcome = error);
  await clock.advance(100);
  await forceRelease(on, "lock:api:ann");
  await clock.advance(RENEWAL_MS);
  await releaseAll(on, { force: true });
  assert(outcome instanceof LockLostError, `${outcome}`);
  assertEquals(outcome.key, "lock:api:ann");
});

test("the work doesn't start if the tenant's permit is lost as the common one is granted", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const losing = (
    on: LockTarget,
    key: string,
    fn: (lock: DistributedLock) => unknown,
    options: LockOptions,
  ) =>
    withLock(on, key, async (lock) => {
      if (key === "lock:api") {
        await forceRelease(on, "lock:api:ann");
        await clock.advance(RENEWAL_MS);
      }
      return fn(lock);
    }, options);
  let hasStarted = false;
  const call = () => limited(on, () => hasStarted = true, losing);
  await assertRejects(call, LockLostError);
  assertEquals(hasStarted, false);
});

for (const key of ["lock:api:ann", "lock:api"]) {
  test(`running work is told when it loses ${key}`, async () => {
    const clock = new FakeClock();
    const on = memory({ clock });
    const seen: unknown[] = [];
    const call = () =>
      limited(on, async ({ signal, assertHeld }) => {
        seen.push(signal.aborted);
        await forceRelease(on, key);
        await clock.advance(RENEWAL_MS);
        seen.push(signal.aborted, assertThrows(assertHeld, LockLostError).key);
      });
    await assertRejects(call, LockLostError);
    assertEquals(seen, [false, true, key]);
  });
}
