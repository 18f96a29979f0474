/**
 * Clients that were closed, and are connected again while a `Redlock` has retries
 * left: its later attempts find them.
 */
import { assert, assertEquals, assertRejects } from "@std/assert";

import type { LockTarget } from "@dreamer/utils/lock";
import { RedisConnectionError, Redlock } from "@dreamer/utils/lock/redlock";
import { clients } from "../support/clients.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test, timersEnd } from "../support/test.ts";

const SERVERS = 3;

let servers: RedisServer[];
before(async () => {
  servers = await Promise.all(
    Array.from({ length: SERVERS }, () => startRedis()),
  );
});
after(() => Promise.all(servers.map((server) => server.stop())));

/** Those that can be connected again by whoever closed them. */
const kinds = clients.filter(({ name }) =>
  /^(io)?redis[4-9]?$|^bun$/.test(name)
);

for (const { name, open } of kinds) {
  // All of one, and a majority of three.
  for (const [count, closed] of [[1, 1], [SERVERS, 2]]) {
    const story = async (key: string, ttlMs: number, retries: number) => {
      const all = await Promise.all(
        servers.slice(0, count).map(({ url }) => open(url)),
      );
      try {
        const redlock = new Redlock(all.map(({ client }) => client), {
          maxRetryAttempts: retries,
        });
        const away = all.slice(0, closed);
        await Promise.all(away.map((it) => it.close()));
        const acquiring = redlock.acquire(key, ttlMs);
        acquiring.catch(() => {});
        await new Promise((done) => setTimeout(done, 200));
        if (retries > 0) {
          await Promise.all(away.map((it) => connect(it.client)));
        }
        const lock = await acquiring;
        assert(lock !== null && lock.isValid);
        assertEquals(await lock.release(), true);
      } finally {
        await Promise.all(all.map((it) => it.close()));
      }
      await timersEnd();
    };
    test(`${name}: ${closed} of ${count} clients are back before the last retry`, () =>
      story(`back:${name}`, 10_000, 30));
    test(`${name}: ${closed} of ${count} clients are away, and there are no retries`, async () => {
      const attempt = () => story(`away:${name}`, 10_000, 0);
      await assertRejects(attempt, RedisConnectionError);
      await timersEnd();
    });
  }
}

function connect(client: LockTarget): Promise<unknown> {
  return (client as unknown as { connect(): Promise<unknown> }).connect();
}
