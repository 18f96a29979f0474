/** `RedisMutex` acquires expired locks again, and accepts unlimited retries. */
import { assertEquals } from "@std/assert";

import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { testInFakeTime } from "../../support/time/fake_time.ts";
import { test } from "../../support/test.ts";

test("a RedisMutex acquires several resources again after one was taken for a while", async () => {
  const clock = new FakeClock();
  const mutex = new RedisMutex({ client: memory({ clock }), lockTimeout: 200 });
  const both = await mutex.lock(["a", "b"]);
  await clock.advance(250);
  const other = await mutex.lock("b");
  const extend = () => both.extend().then(() => "held", ({ name }) => name);
  assertEquals(await extend(), "LOCKED");
  await other.unlock();
  assertEquals(await extend(), "held");
});

testInFakeTime(
  "RedisMutex accepts unlimited retries without pauses",
  async () => {
    const retryOptions = { retries: Infinity, minTimeout: 0, maxTimeout: 0 };
    const mutex = new RedisMutex({ client: memory(), retryOptions });
    const { unlock } = await mutex.lock("report");
    await unlock();
  },
);
