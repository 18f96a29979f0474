/**
 * Tests the features with the clients and client settings that `tests/api/features/` leaves out of the
 * quick tier.
 */
import { assertEquals } from "@std/assert";
import { Buffer } from "node:buffer";
import { createClient } from "redis";

import { acquireLock, lead } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { eventContract } from "../../api/contracts/event.ts";
import {
  cutFromRedis,
  twoOnRedis,
} from "../../api/contracts/feature_worlds.ts";
import { leadContract } from "../../api/contracts/lead.ts";
import { onceContract } from "../../api/contracts/once.ts";
import { permitsContract } from "../../api/contracts/permits.ts";
import { severalKeysContract } from "../../api/contracts/several_keys.ts";
import { allClients, sameAsTheLast } from "../../support/redis/clients.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

const server = useRedis();

for (const kind of allClients) {
  const { name, isNotified, open } = kind;
  if (name !== "ioredis5" && name !== "upstash") continue;
  const two = () => twoOnRedis(kind, server);
  severalKeysContract(name, () => open(server.url), () => server);
  permitsContract(name, isNotified ? "notified" : "polling", two);
  onceContract(name, two);
  leadContract(name, two);
  eventContract(name, (onEvent) => cutFromRedis(kind, server, onEvent));
}

test("node-redis: lead() ignores the error of a command that lock.signal aborted", async () => {
  const client = createClient({ ...sameAsTheLast, url: server.url });
  await client.connect();
  try {
    const end = new AbortController();
    const led = lead(memory(), "k", async ({ signal }) => {
      end.abort();
      return await client.withAbortSignal(signal).ping();
    }, { signal: end.signal });
    assertEquals(await led, undefined);
  } finally {
    client.destroy();
  }
});

test("node-redis: several keys have the right tokens when replies are buffers", async () => {
  const client = createClient({
    url: server.url,
    // Return bulk strings as buffers. 36 is the code of their type marker, `$`.
    commandOptions: { typeMapping: { 36: Buffer } },
  });
  await client.connect();
  const keys = ["bytes:a", "bytes:b"];
  for (const fencing of [false, true]) {
    const lock = await acquireLock(client, keys, { fencing });
    const tokens = [...lock.fencingTokens.values()];
    assertEquals(tokens.map(Number.isSafeInteger), fencing ? [true, true] : []);
    await lock.release();
  }
  client.destroy();
});
