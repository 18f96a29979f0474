/** Under load, Upstash can stop even a short script at its time limit. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  inspectLock,
  lead,
  LockBackendError,
  LockLostError,
  once,
  redis as toBackend,
  withLock,
} from "@dreamer/utils/lock";
import { useRedis } from "../../../support/servers.ts";
import { test } from "../../../support/test.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { until } from "../../../support/time/until.ts";
import { withClock } from "../../../support/time/with_clock.ts";

const TIMED_OUT = "ERR Error running script: execution timed out";
const redis = useRedis();
const direct = (args: string[]) => redis.command(...args);

/** Returns a client whose next script times out after `isArmed` is set. */
function openHosted() {
  const hosted = {
    isArmed: false,
    send(args: string[]) {
      if (!hosted.isArmed || !args[0].startsWith("EVAL")) return direct(args);
      hosted.isArmed = false;
      return Promise.reject(new Error(TIMED_OUT));
    },
  };
  return hosted;
}

const WAITS = {
  standby: (on: typeof direct, key: string) => lead(on, key, () => "got it"),
  waiter: (on: typeof direct, key: string) =>
    withLock(on, key, () => "got it", { waitMs: 20_000 }),
};

for (const [who, wait] of Object.entries(WAITS)) {
  test(`a ${who} keeps waiting after a script has timed out`, async () => {
    const [hosted, key] = [openHosted(), `lock:${who}`];
    const holder = await acquireLock(direct, key, { ttl: 60 });
    const waiting = wait(hosted.send, key);
    await until(
      "it waits",
      async () => (await inspectLock(direct, key)).waiting === 1,
    );
    hosted.isArmed = true;
    await Promise.race([waiting, until("it times out", () => !hosted.isArmed)]);
    await holder.release();
    assertEquals(await waiting, "got it");
  }, { allowTimers: "the clean-up of a failed request is retried" });
}

test("a result is stored although its first write has timed out", async () => {
  const hosted = openHosted();
  const work = () => {
    hosted.isArmed = true;
    return "first";
  };
  await once(hosted.send, "lock:result", work, { keep: 60 });
  const again = once(direct, "lock:result", () => "second", { keep: 60 });
  assertEquals(await again, "first");
});

test("once() names the cause if every write of its result times out", async () => {
  const clock = new FakeClock();
  let timeoutCount = 0;
  const send = (args: string[]) => {
    if (!args.some((it) => it.includes("too large"))) return direct(args);
    timeoutCount++;
    return Promise.reject(new Error(TIMED_OUT));
  };
  const on = withClock(toBackend(send), clock);
  const options = { keep: 60, ttl: 600, autoExtend: false };
  const storing = once(on, "lock:large", () => "too large", options);
  const rejected = assertRejects(
    () => storing,
    LockBackendError,
    "stopped a script at its time limit",
  );
  await until("the first write has timed out", () => timeoutCount > 0);
  await clock.advance(600_000);
  await rejected;
});

test("release() succeeds although its first script has timed out", async () => {
  const hosted = openHosted();
  const lock = await acquireLock(hosted.send, "lock:release");
  hosted.isArmed = true;
  assertEquals(await lock.release(), true);
});

test("a lost lock is reported although its release has timed out", async () => {
  const [hosted, key] = [openHosted(), "lock:lost"];
  const work = async () => {
    await redis.command("SET", key, "the next holder");
    hosted.isArmed = true;
  };
  await assertRejects(() => withLock(hosted.send, key, work), LockLostError);
});
