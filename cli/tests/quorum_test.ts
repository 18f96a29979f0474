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
import { stub } from "../../tests/support/stub.ts";
import { test } from "../../tests/support/test.ts";
import { fetchLockState } from "../src/commands/inspect.ts";
import { acquireUnlessAlreadyRun } from "../src/lock/once.ts";

const JOB = { key: "k", keepMs: 60_000 };
const NAMES = ["first", "second", "third"];

/** Returns a quorum with one server down. Another host has one vote, until it is inspected. */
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
    `once doesn't mistake split votes for another host's run, with a wait of ${waitMs} ms`,
    async () => {
      const on = await split();
      const start = () =>
        acquireUnlessAlreadyRun(
          on,
          { ...JOB, waitMs },
          () => acquireLock(on, "k"),
        );
      const lock = await start();
      await assertRejects(start, LockNotAcquiredError);
      assertEquals(await lock.release(), true);
    },
    { allowTimers: "the clean-up of the server that is down continues" },
  );
}

test("once doesn't mistake a reservation for a waiter for another host's run", async () => {
  const members = [memory(), memory(), memory()];
  const reservation = { key: "k", owner: "next * turn", ttlMs: 60_000 };
  for (const member of members) {
    await member.tryAcquire(reservation);
    const { inspect } = member;
    member.inspect = (key) =>
      inspect!.call(member, key).finally(() => member.release(reservation));
  }
  const on = redlock(members);
  const lock = await acquireUnlessAlreadyRun(
    on,
    { ...JOB, waitMs: 0 },
    () => acquireLock(on, "k"),
  );
  assertEquals(await lock.release(), true);
});

test("show inspects a quorum's lock again while its state is unknown", async () => {
  const servers = {
    backend: await split(),
    names: NAMES,
    connectionError() {},
  };
  assertEquals((await fetchLockState(servers, "k")).held, false);
});

test(
  "a quorum's lock is shown and freed by its id while one server is down",
  async () => {
    const members = [memory(), memory(), memory()];
    const [, second, third] = members;
    const away = () => Promise.reject(new LockBackendError("k", "away"));
    stub(third, { inspect: away, release: away, tryAcquire: away });
    await acquireLock(second, "k[1]*", { label: "web-3" });
    const on = redlock(members);
    const servers = { backend: on, names: NAMES, connectionError() {} };
    const { held, label, id } = await fetchLockState(servers, "k[1]*");
    assertEquals([held, label], [true, "web-3"]);
    assertEquals(await forceRelease(on, "k[1]*", { id: "another" }), false);
    assertEquals(await forceRelease(on, "k[1]*", { id }), true);
    await (await acquireLock(on, "k[1]*")).release();
  },
  { allowTimers: "the clean-up of the server that is down continues" },
);
