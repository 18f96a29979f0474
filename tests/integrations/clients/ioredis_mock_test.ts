/** Locks work on ioredis-mock, which replaces ioredis in users' tests. */
import { assertEquals } from "@std/assert";
import type { Redis } from "ioredis";
import IoredisMock from "ioredis-mock";

import {
  acquireLock,
  forgetResult,
  listLocks,
  once,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { sleep } from "../../support/time/sleep.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { lockContract } from "../../api/contracts/lock.ts";

/** Opens a mock client. Clients with the same `host` share their data. */
function open(host: string, settings: object = {}): Redis {
  return new IoredisMock({ host, ...settings });
}

let serial = 0;

lockContract("ioredis-mock", () => {
  const on = open(`contract-${++serial}`);
  return Promise.resolve({
    on,
    pass: sleep,
    keysLeft: async () =>
      (await on.keys("*")).filter((key) => !/:(fence|seen)$/.test(key)).length,
    [Symbol.asyncDispose]: () => Promise.resolve(),
  });
});

test("ioredis-mock: waiters of two clients get the lock one at a time", async () => {
  const on = [open("waiting"), open("waiting")];
  let inside = 0;
  const served: number[] = [];
  await Promise.all(
    Array.from({ length: 10 }, (_, i) =>
      withLock(on[i % 2], "k", async () => {
        assertEquals(++inside, 1, "two holders");
        await new Promise((go) => setTimeout(go, 1));
        inside--;
        served.push(i);
      }, { waitMs: Infinity })),
  );
  assertEquals(served.length, 10);
  assertEquals(await on[0].keys("*"), []);
});

test("ioredis-mock: a lock has as many holders as permits", async () => {
  const on = [open("permits"), open("permits")];
  let inside = 0;
  let most = 0;
  await Promise.all(
    Array.from({ length: 10 }, (_, i) =>
      withLock(on[i % 2], "k", async () => {
        most = Math.max(most, ++inside);
        await until("all permits have been in use", () => most >= 3);
        await new Promise((go) => setTimeout(go, 5));
        inside--;
      }, { waitMs: Infinity, permits: 3 })),
  );
  assertEquals(most, 3);
  assertEquals(await on[0].exists("k"), 0);
});

test("ioredis-mock: several keys are renewed together", async () => {
  const client = open("renewal");
  const renewed = new Set<string>();
  const on = redis(client, {
    onEvent: ({ type, key }) => type === "extended" && renewed.add(key),
  });
  await withLock(on, ["a", "b", "c"], async (lock) => {
    await until("all keys are renewed", () => renewed.size === 3);
    lock.assertHeld();
    assertEquals((await client.keys("*")).sort(), ["a", "b", "c"]);
  }, { ttl: 10 });
});

test("ioredis-mock: once() shares its result until forgetResult() removes it", async () => {
  const on = open("results");
  let runs = 0;
  const get = () => once(on, "k", () => ++runs, { keep: 60 });
  assertEquals(await Promise.all([get(), get()]), [1, 1]);
  assertEquals(await get(), 1);
  assertEquals(await forgetResult(on, "k"), true);
  assertEquals(await get(), 2);
});

test("ioredis-mock: a client with a keyPrefix locks under that prefix", async () => {
  const on = open("prefix", { keyPrefix: "app:" });
  const lock = await acquireLock(on, "k");
  assertEquals(await open("prefix").keys("*"), ["app:k"]);
  const found: string[] = [];
  for await (const { key } of listLocks(on, "*")) found.push(key);
  assertEquals(found, ["k"]);
  assertEquals(await lock.release(), true);
});
