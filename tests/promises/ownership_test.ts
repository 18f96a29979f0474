/** Ownership: to extend or release a lock, a caller needs its owner, which nobody can guess. */
import { assertEquals } from "@std/assert";

import { DistributedLock, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { runCases, useStores } from "../contracts/stores.ts";
import { startRedis } from "../support/redis/server.ts";
import { AdminConnection } from "../support/redis/resp.ts";
import { test } from "../support/test.ts";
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

test("an owner has 76 random bits: each of its first 19 digits takes all 16 values", async () => {
  const on = memory();
  const seen = new Set<string>();
  for (let i = 0; i < 1_000; i++) {
    const owner = await withLock(on, "k", (lock) => lock.owner);
    for (let at = 0; at < 19; at++) seen.add(`${at}:${owner[at]}`);
  }
  assertEquals(seen.size, 19 * 16);
});
