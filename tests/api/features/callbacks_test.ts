/** What the callback of `withLock()` and `lead()` may be, and may return. */
import {
  assertEquals,
  assertMatch,
  assertNotMatch,
  assertRejects,
} from "@std/assert";

import { acquireLock, inspectLock, lead, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { test } from "../../support/test.ts";

function* each() {
  yield 1;
}

async function* stream() {
  yield 1;
}

test("withLock() and lead() refuse a generator, and release the lock", async () => {
  const on = memory();
  for (const fn of [each, stream, () => stream()] as (() => unknown)[]) {
    await assertRejects(() => withLock(on, "k", fn), TypeError, "a generator");
    await assertRejects(() => lead(on, "k", fn), TypeError, "a generator");
    assertEquals((await inspectLock(on, "k")).held, false);
  }
});

test("a generator function is refused before the call waits for its lock", async () => {
  const on = memory();
  await using _ = await acquireLock(on, "k");
  for (const fn of [each, stream, each.bind(null)] as (() => unknown)[]) {
    await assertRejects(() => withLock(on, "k", fn), TypeError, "a generator");
    await assertRejects(() => lead(on, "k", fn), TypeError, "a generator");
  }
});

test("the compatible classes refuse a generator too", async () => {
  const client = memory();
  for (const fn of [each, stream, () => stream()] as (() => never)[]) {
    for (
      const call of [
        () => new RedisMutex({ client }).withLock("k", fn),
        () => new Redlock([client]).withLock("k", 10_000, fn),
      ]
    ) await assertRejects(call, TypeError, "a generator");
  }
});

test("withLock() returns an iterator over data that its callback has read", async () => {
  const on = memory();
  const streamed = await withLock(on, "k", () => Promise.resolve(stream()));
  assertEquals((await streamed.next()).value, 1);
  assertEquals([...await withLock(on, "k", () => each())], [1]);
});

test("the checks of a callback add no frame to its stack traces", async () => {
  const fail = () => {
    throw new Error("sold out");
  };
  const { stack } = await withLock(memory(), "k", fail).catch((it) => it);
  assertMatch(stack, /sold out/);
  assertNotMatch(stack, /generators\.ts|Generator/);
});
