/** `forceRelease()` on Redis, with unusual owners and with many holders. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import { Buffer } from "node:buffer";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  LockBackendError,
  redis,
} from "@dreamer/utils/lock";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

let client: Redis;
let other: Redis;

const server = useRedis({
  setUp() {
    [client, other] = [new Redis(server.url), new Redis(server.url)];
  },
  tearDown() {
    client.disconnect();
    other.disconnect();
  },
});

test("forceRelease() rejects if it can't release a lock because its value is not text", async () => {
  await client.set("raw", Buffer.from([0xff, 0xfe]), "PX", 60_000);
  const { id } = await inspectLock(client, "raw");
  for (const options of [{}, { id }]) {
    await assertRejects(
      () => forceRelease(client, "raw", options),
      LockBackendError,
      "not text",
    );
  }
  assertEquals(await client.del("raw"), 1);
});

test("forceRelease() deletes a string without an expiry only if it gets its id", async () => {
  await client.set("balance", "100");
  await assertRejects(
    () => forceRelease(client, "balance"),
    LockBackendError,
    "may hold data",
  );
  assertEquals(await client.get("balance"), "100");
  const { id } = await inspectLock(client, "balance");
  assertEquals(await forceRelease(client, "balance", { id }), true);

  await acquireLock(client, "ours");
  await client.persist("ours");
  assertEquals(await forceRelease(client, "ours"), true);
});

test("forceRelease() does not mistake a released owner with U+FFFD for binary data", async () => {
  await client.set("replaced", "host \ufffd", "PX", 60_000);
  const on = redis(async ([name, ...args]: string[]) => {
    const reply = await client.call(name, ...args);
    // The holder releases the lock right after forceRelease() has read its owner.
    if (String(reply).includes("\ufffd")) await client.del("replaced");
    return reply;
  });
  assertEquals(await forceRelease(on, "replaced"), true);
});

test("forceRelease() releases many holders concurrently", async () => {
  const holders = await Promise.all(
    Array.from(
      { length: 20 },
      () => acquireLock(other, "many", { shared: true }),
    ),
  );
  let [open, mostOpen] = [0, 0];
  const on = redis(([name, ...args]: string[]) => {
    mostOpen = Math.max(mostOpen, ++open);
    return client.call(name, ...args).finally(() => open--);
  });
  assertEquals(await forceRelease(on, "many"), true);
  assert(mostOpen > 1, "one round trip for each");
  for (const lock of holders) assertEquals(await lock.release(), false);
});
