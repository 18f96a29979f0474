/** `once`, `show` and `free` on a quorum where no holder has a clear majority. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  forceRelease,
  LockBackendError,
  LockNotAcquiredError,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../tests/support/test.ts";
import { stateOf } from "../src/commands/inspect.ts";
import { acquireOnce } from "../src/lock/once.ts";

const JOB = { key: "k", keepMs: 60_000 };

/** Another host has the vote of one server, until that was looked at. */
async function split() {
  const members = [memory(), memory(), memory()];
  const [, second, third] = members;
  third.tryAcquire = third.inspect = (): Promise<never> =>
    Promise.reject(new LockBackendError("k", "away"));
  const vote = await acquireLock(second, "k");
  const { inspect } = second;
  second.inspect = (key) =>
    inspect!.call(second, key).finally(() => vote.release());
  return redlock(members);
}

for (const waitMs of [0, 1]) {
  test(
    `once takes split votes for no run of another host, waiting ${waitMs} ms`,
    async () => {
      const on = await split();
      const start = () =>
        acquireOnce(on, { ...JOB, waitMs }, () => acquireLock(on, "k"));
      const lock = await start();
      await assertRejects(start, LockNotAcquiredError);
      assertEquals(await lock.release(), true);
    },
    { allowTimers: "the server that is away is cleaned up" },
  );
}

test("once takes a lock that is reserved for a waiter for no run of another host", async () => {
  const members = [memory(), memory(), memory()];
  const reservation = { key: "k", owner: "next * turn", ttlMs: 60_000 };
  for (const member of members) {
    await member.tryAcquire(reservation);
    const { inspect } = member;
    member.inspect = (key) =>
      inspect!.call(member, key).finally(() => member.release(reservation));
  }
  const on = redlock(members);
  const lock = await acquireOnce(
    on,
    { ...JOB, waitMs: 0 },
    () => acquireLock(on, "k"),
  );
  assertEquals(await lock.release(), true);
});

test("a lock that changes hands is looked at again", async () => {
  const servers = { on: await split(), names: [], connectionError() {} };
  assertEquals((await stateOf(servers, "k")).held, false);
});

test(
  "a lock whose other vote is away is shown, and freed by its id",
  async () => {
    const members = [memory(), memory(), memory()];
    const [, second, third] = members;
    const away = () => Promise.reject(new LockBackendError("k", "away"));
    Object.assign(third, { inspect: away, release: away, tryAcquire: away });
    await acquireLock(second, "k[1]*", { label: "web-3" });
    const on = redlock(members);
    const servers = { on, names: [], connectionError() {} };
    const { held, label, id } = await stateOf(servers, "k[1]*");
    assertEquals([held, label], [true, "web-3"]);
    assertEquals(await forceRelease(on, "k[1]*", { id: "another" }), false);
    assertEquals(await forceRelease(on, "k[1]*", { id }), true);
    await (await acquireLock(on, "k[1]*")).release();
  },
  { allowTimers: "the server that is away is cleaned up" },
);
