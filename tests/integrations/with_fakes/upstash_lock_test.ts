/** The `Lock` of `@upstash/lock` knows whether it is held. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  inspectLock,
  LockBackendError,
  releaseAll,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Lock } from "@dreamer/utils/lock/upstash";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";

test("a Lock of @upstash/lock is FREE after a hand-off to the next waiter of its process", async () => {
  const redis = memory({ clock: new FakeClock() });
  const holder = await acquireLock(redis, "k");
  const [a, b] = [0, 1].map(() => new Lock({ id: "k", redis }));
  const both = Promise.all([a.acquire().then(() => a.release()), b.acquire()]);
  await settle();
  await holder.release();
  await both;
  assertEquals(
    [await a.getStatus(), await b.getStatus()],
    ["FREE", "ACQUIRED"],
  );
});

test("a Lock of @upstash/lock can be extended after the wall clock was set forward", async () => {
  const clock = new FakeClock();
  const lock = new Lock({ id: "k", redis: memory({ clock }) });
  assert(await lock.acquire());
  clock.stepWall(3_600_000);
  assertEquals(await lock.extend(1_000), true);
});

test("releaseAll() cancels a Lock of @upstash/lock that is just getting its uuid", async () => {
  for (const abortAfterMs of [undefined, 0, 5_000]) {
    const redis = memory({ clock: new FakeClock() });
    const rename = redis.rename!.bind(redis);
    let releasing: Promise<unknown> | undefined;
    redis.rename = async (claim, owner) => {
      const verdict = await rename(claim, owner);
      releasing = releaseAll(redis, { abortAfterMs });
      await settle();
      return verdict;
    };
    const lock = new Lock({ id: "k", redis });
    await assertRejects(() => lock.acquire({ uuid: "u" }), LockBackendError);
    assert(await Promise.race([releasing, settle()]), "it is still waiting");
    assertEquals((await inspectLock(redis, "k")).held, false);
  }
});
