/** ioredis reconnects while it is in a database that `select()` has chosen. */
import { assertEquals } from "@std/assert";
import { Redis } from "ioredis";
import { Redis as Redis5 } from "ioredis5";
import { once } from "node:events";

import { acquireLock, inspectLock, listLocks } from "@dreamer/utils/lock";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test, timersEnd } from "../support/test.ts";

const KEY = "lock:taken";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

/** Each calls `fn` at its moment of the next reconnect. */
const MOMENTS: Record<string, (client: Redis, fn: () => void) => void> = {
  "just before it connects": (client, fn) =>
    client.options.retryStrategy = () => {
      setTimeout(fn, 1);
      return 1;
    },
  "just after its connect()": (client, fn) => {
    client.options.retryStrategy = null;
    client.once("end", () => {
      void client.connect();
      fn();
    });
  },
  "while it connects": (client, fn) => client.once("connecting", fn),
  "before it is ready": (client, fn) => client.once("connect", fn),
  "after an attempt has failed": (client, fn) =>
    client.once("connect", () => {
      client.stream.destroy();
      client.once("reconnecting", fn);
    }),
};

/** Each resolves with whether it has found the lock of another client. */
const CALLS: Record<string, (client: Redis) => Promise<boolean>> = {
  acquireLock: async (client) =>
    await acquireLock(client, KEY, { throwOnFail: false }) === null,
  "acquireLock with fencing": async (client) =>
    await acquireLock(client, KEY, { throwOnFail: false, fencing: true }) ===
      null,
  async listLocks(client) {
    for await (const { key } of listLocks(client, "lock:*")) return key === KEY;
    return false;
  },
};

for (const [name, Client] of [["6", Redis], ["5", Redis5]] as const) {
  for (const [moment, when] of Object.entries(MOMENTS)) {
    test(`ioredis ${name}: a call ${moment} stays in its database`, async () => {
      const astray: string[] = [];
      for (const [call, isFound] of Object.entries(CALLS)) {
        for (const enableAutoPipelining of [false, true]) {
          for (const isFirst of [false, true]) {
            const client = new (Client as typeof Redis)(server.url, {
              enableAutoPipelining,
              retryStrategy: () => 1,
            }).on("error", () => {});
            await once(client, "ready");
            await client.flushall();
            await client.select(3);
            await client.set(KEY, "by somebody", "EX", 60);
            if (!isFirst) await inspectLock(client, KEY);
            const found = await new Promise((resolve) => {
              when(client, () => resolve(isFound(client)));
              client.stream.destroy();
            });
            if (!found) {
              astray.push(`${call}, ${[enableAutoPipelining, isFirst]}`);
            }
            await Promise.all([client.quit(), once(client, "end")]);
          }
        }
      }
      assertEquals(astray, []);
      await timersEnd();
    });
  }
}
