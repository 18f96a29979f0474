/** How long `Lock.acquire()` retries, and what cancels it. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, redlock, releaseAll } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Lock } from "@dreamer/utils/lock/upstash";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { stub } from "../../../support/stub.ts";
import { test, timersEnd } from "../../../support/test.ts";
import { steadyTime } from "../../../support/time/steady_time.ts";
import { assertCancelsFirstAttempt } from "../cancellation.ts";

/** Retry options for a single attempt. */
const ONCE = { attempts: 1 };

test("acquire() gives up at its last attempt, after 200 ms by default", async () => {
  const clock = new FakeClock();
  const redis = memory({ clock });
  const holder = new Lock({ id: "patience", redis });
  assert(await holder.acquire());
  let result: boolean | undefined;
  const lock = new Lock({ id: "patience", redis });
  const acquired = lock.acquire().then((isMine) => result = isMine);
  await clock.advance(195);
  assertEquals(result, undefined);
  await clock.advance(10); // No pause follows the last attempt.
  assertEquals(result, false);
  await acquired;
  assert(await holder.release());
  assertEquals(clock.pending, 0);
});

test("retry options of acquire() default to those of the Lock", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  await acquireLock(on, "k", { ttl: 60 });
  const lock = new Lock({ id: "k", redis: on, retry: ONCE });
  let outcome: boolean | undefined;
  void lock.acquire({ retry: { delay: 500 } }).then((it) => outcome = it);
  await settle();
  assertEquals(outcome, false, "acquire() should not have waited");
  const patient = new Lock({ id: "k", redis: on, retry: { delay: 10_000 } });
  outcome = undefined;
  void patient.acquire({ retry: { attempts: 2 } }).then((it) => outcome = it);
  await settle();
  await clock.advance(9_999);
  assertEquals(outcome, undefined, "acquire() should still be waiting");
  await clock.advance(2);
  assertEquals(outcome, false);
});

test("a slow server does not use up the attempts", async () => {
  const inner = memory();
  const slow =
    <A extends unknown[], R>(fn: (...args: A) => Promise<R>) =>
    async (...args: A) => {
      await sleep(40);
      return await fn(...args);
    };
  const { queue } = inner;
  const redis = stub(Object.create(inner) as typeof inner, {
    tryAcquire: slow(inner.tryAcquire.bind(inner)),
    release: slow(inner.release.bind(inner)),
  });
  const { enqueue } = queue!;
  queue!.enqueue = slow(enqueue.bind(queue));
  const retry = { attempts: 2, delay: 5 };
  const lock = new Lock({ id: "slow", redis, retry });
  const rival = new Lock({ id: "slow", redis, retry });
  assert(await lock.acquire());
  assertEquals(await rival.acquire(), false);
  assert(await lock.release());
  assert(await rival.acquire());
  assert(await rival.release());
});

test("a slow quorum does not use up the attempts", async () => {
  await using _ = steadyTime([]);
  const members = [memory(), memory(), memory()];
  for (const member of members) {
    const tryAcquire = member.tryAcquire.bind(member);
    member.tryAcquire = (claim) => sleep(40).then(() => tryAcquire(claim));
  }
  const redis = redlock(members);
  const retry = { attempts: 2, delay: 5 };
  const lock = new Lock({ id: "slow", redis, retry });
  assert(await lock.acquire());
  assertEquals(await lock.acquire(), false);
  assert(await lock.release());
  // The slowest server may not have replied yet.
  await timersEnd();
});

/** Starts an `acquire()` with 20 s of retries, whose first attempt gets no reply. */
function withLostAttempt() {
  const clock = new FakeClock();
  const redis = stub(memory({ clock }), { isLocal: false });
  const { tryAcquire } = redis;
  redis.tryAcquire = () => {
    redis.tryAcquire = tryAcquire;
    return new Promise(() => {});
  };
  const retry = { attempts: 21, delay: 1_000 };
  const outcomes: unknown[] = [];
  void new Lock({ id: "k", redis, retry }).acquire()
    .catch((error) => error.name).then((outcome) => outcomes.push(outcome));
  return { clock, redis, outcomes };
}

test("Lock.acquire() repeats a first attempt that is lost", async () => {
  const { clock, outcomes } = withLostAttempt();
  await clock.advance(3_000);
  assertEquals(outcomes, [true]);
});

test("releaseAll() cancels a call whose first attempt is lost", async () => {
  const { clock, redis, outcomes } = withLostAttempt();
  await settle();
  const releasing = releaseAll(redis);
  await settle();
  assertEquals(outcomes, ["LockBackendError"]);
  await clock.advance(2_100);
  assertEquals((await releasing).cancelled, 1);
});

test("on a quorum, a free lock is acquired although the first server is unresponsive", async () => {
  const clock = new FakeClock();
  const servers = [1, 2, 3].map(() => memory({ clock }));
  servers[0].tryAcquire = () => new Promise(() => {});
  const retry = { attempts: 100 };
  let isHeld = false;
  void new Lock({ id: "k", redis: redlock(servers), retry }).acquire().then((
    result,
  ) => isHeld = result);
  await clock.advance(10);
  assertEquals(isHeld, true);
});

test("releaseAll() cancels a first attempt with the default retries", () =>
  assertCancelsFirstAttempt((redis) => new Lock({ id: "k", redis }).acquire()));
