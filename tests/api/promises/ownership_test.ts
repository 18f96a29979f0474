/** Ownership: to extend or release a lock, a caller needs its owner, which nobody can guess. */
import { assertEquals } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { runCases, useStores } from "../contracts/stores.ts";
import { startRedis } from "../../support/redis/server.ts";
import { AdminConnection } from "../../support/redis/resp.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";
import * as cases from "../contracts/cases/ownership.ts";

runCases(useStores(), cases);

test("Redis: a user with access to only the lock's key can't release the lock of the next holder", async () => {
  await using server = await startRedis();
  await server.command("ACL", "SETUSER", "u", "on", ">word", "~own", "+@all");
  await server.command("SET", "own", "next holder");
  const limited = new AdminConnection(server.port);
  try {
    await limited.send("AUTH", "u", "word");
    const send = (args: string[]) => limited.send(...args);
    const former = new DistributedLock(send, "own", "former holder", 60);
    assertEquals(await former.release(), false);
    assertEquals(await server.command("GET", "own"), "next holder");
  } finally {
    limited.close();
  }
});

test("Redis: the value of a key with several holders releases none of them", async () => {
  await using server = await startRedis();
  const on = redis((args: string[]) => server.command(...args));
  const read = () => acquireLock(on, "doc", { shared: true });
  const readers = [await read(), await read()];
  const owner = String(await server.command("GET", "doc"));
  assertEquals(await on.release({ key: "doc", owner }), "absent");
  assertEquals(
    await new DistributedLock(on, "doc", owner, 60).release(),
    false,
  );
  for (const reader of readers) assertEquals(await reader.release(), true);
});

for (const when of ["before", "after"]) {
  test(`an owner that is read ${when} the release can't free the next waiter's lock`, async () => {
    const on = memory({ clock: new FakeClock() });
    const former = await acquireLock(on, "k");
    const wait = () => acquireLock(on, "k", { waitMs: 1_000 });
    const waiting = [wait(), wait()];
    await former.release();
    const first = await waiting[0];
    const early = when === "before" ? first.owner : undefined;
    await first.release();
    await using second = await waiting[1];
    const elsewhere = new DistributedLock(on, "k", early ?? first.owner, 30);
    assertEquals(await elsewhere.release(), false);
    assertEquals((await inspectLock(on, second.key)).held, true);
    assertEquals(first.owner, elsewhere.owner);
  });
}

test("an owner has 76 random bits: each of its first 19 digits takes all 16 values", async () => {
  const on = memory();
  const seen = new Set<string>();
  for (let i = 0; i < 1_000; i++) {
    const owner = await withLock(on, "k", (lock) => lock.owner);
    for (let at = 0; at < 19; at++) seen.add(`${at}:${owner[at]}`);
  }
  assertEquals(seen.size, 19 * 16);
});
