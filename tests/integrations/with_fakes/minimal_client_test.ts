/** A client with only four methods works even if its replies have unusual types. */
import { assertEquals, assertRejects, assertStringIncludes } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  listLocks,
  LockBackendError,
  LockLostError,
} from "@dreamer/utils/lock";
import { test } from "../../support/test.ts";

test("a test double may return true and false for 1 and 0", async () => {
  const locks = new Map<string, unknown>();
  const double = {
    set(key: string, owner: string) {
      if (locks.has(key)) return Promise.resolve(null);
      locks.set(key, owner);
      return Promise.resolve("OK");
    },
    get: (key: string) => Promise.resolve(locks.get(key) ?? null),
    del: (key: string) => Promise.resolve(locks.delete(key)),
    eval: (_lua: string, _count: number, key: string, owner: string) =>
      Promise.resolve(locks.get(key) === owner && locks.delete(key)),
  };
  const lock = await acquireLock(double, "k");
  const other = new DistributedLock(double, "k", "another", 10);
  assertEquals(await other.acquire(), false);
  assertEquals(await lock.release(), true);
  assertEquals(await other.acquire(), true);
  const twin = new DistributedLock(double, "k", "another", 10);
  assertEquals(await twin.acquire(), false);
  locks.clear();
  await assertRejects(() => other.extend(), LockLostError);
  assertEquals(await other.release(), false);
});

test("inspectLock() accepts undefined in place of null", async () => {
  const double = {
    set: () => Promise.resolve("OK"),
    get: () => Promise.resolve(null),
    del: () => Promise.resolve(0),
    eval: () => Promise.resolve([[undefined, -2, undefined, "1", "0", 0, []]]),
  };
  const { held, fencingToken } = await inspectLock(double, "k");
  assertEquals(
    { held, fencingToken },
    { held: false, fencingToken: undefined },
  );
});

test("the error for permits says whether the server is down or the client can't run scripts", async () => {
  let isOffline = true;
  const replyWith = <T>(reply: T) => () =>
    isOffline
      ? Promise.reject(Object.assign(new Error("?"), { code: "ECONNREFUSED" }))
      : Promise.resolve(reply);
  const on = {
    set: replyWith("OK"),
    get: replyWith(null),
    del: replyWith(1),
    eval: replyWith(1),
  };
  const refused = () =>
    assertRejects(
      () => acquireLock(on, "k", { permits: 2 }),
      LockBackendError,
    );
  const { message } = await refused();
  assertEquals(
    message,
    'Cannot acquire "k": the server did not reply (ECONNREFUSED)',
  );
  isOffline = false;
  assertStringIncludes((await refused()).message, "need Lua scripts");
});

test("listLocks() says what to pass instead of a client with four methods", async () => {
  const send = () => Promise.resolve(null);
  const double = { set: send, get: send, del: send, eval: send };
  const list = () => listLocks(double, "lock:*").next();
  await assertRejects(list, TypeError, "pass your Redis client itself");
});
