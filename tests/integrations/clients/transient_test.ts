/** `isTransient` is true during an outage, and false for an error that waiting won't fix. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  type LockTarget,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { clients } from "../../support/redis/clients.ts";
import { concurrently } from "../../support/concurrently.ts";
import {
  pgKind,
  postgresJs,
  postgresJs4,
} from "../../support/postgres/clients.ts";
import { startPostgres } from "../../support/postgres/server.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { after, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

after(timersEnd);

/** Returns `isTransient` of a call that fails. The lease limits the wait for a reply. */
async function isTransientOn(on: LockTarget, ttl = 1): Promise<boolean> {
  const call = () => acquireLock(on, "k", { ttl });
  return (await assertRejects(call, LockBackendError)).isTransient;
}

const lockOnce = (on: LockTarget) => withLock(on, "first", () => {});

concurrently(({ test }) => {
  for (const { name, open } of clients.filter((it) => it.isNotified)) {
    test(`${name}: an outage is transient, and a closed client is not`, async () => {
      await using server = await startRedis();
      await using proxy = await startProxy(server.port);
      await using it = await open(proxy.url);
      await lockOnce(it.client);
      proxy.refuse(true);
      proxy.cut();
      assertEquals(await isTransientOn(it.client), true);
      await it.close();
      assertEquals(await isTransientOn(it.client), false);
    });

    test(`${name}: a password that the server no longer accepts is not transient`, async () => {
      await using server = await startRedis({ password: "old" });
      await using it = await open(server.url);
      await lockOnce(it.client);
      await server.command("CONFIG", "SET", "requirepass", "new");
      await server.command("CLIENT", "KILL", "TYPE", "normal");
      await until("the client has tried to log in again", async () => {
        return (await server.command("ACL", "LOG") as unknown[]).length > 0;
      });
      // The second call starts while the client pauses between two logins.
      assertEquals(await isTransientOn(it.client), false);
      assertEquals(await isTransientOn(it.client), false);
    });
  }

  for (const { name, open } of [pgKind, postgresJs, postgresJs4]) {
    test(`${name}: a server that is down is transient, and a closed client or unknown role is not`, async () => {
      await using server = await startPostgres();
      await using it = await open(server.url);
      await using stranger = await open(server.url.replace("lock@", "nobody@"));
      const on = postgres(it.client);
      await lockOnce(on);
      assertEquals(await isTransientOn(postgres(stranger.client), 30), false);
      await server.kill();
      assertEquals(await isTransientOn(on), true);
      await it.close();
      assertEquals(await isTransientOn(on), false);
    });
  }

  test("a quorum's failure is transient unless too many of its clients are closed", async () => {
    await using server = await startRedis();
    await using a = await clients[0].open(server.url);
    await using b = await clients[0].open(server.url);
    await using c = await clients[0].open(server.url);
    const quorum = redlock([a.client, b.client, c.client]);
    server.freeze();
    await a.close();
    assertEquals(await isTransientOn(quorum), true);
    await b.close();
    assertEquals(await isTransientOn(quorum), false);
    server.thaw();
  });

  test("the error of a call after releaseAll() is not transient", async () => {
    await using server = await startRedis();
    await using it = await clients[0].open(server.url);
    await releaseAll(it.client);
    assertEquals(await isTransientOn(it.client), false);
  });
}, { atOnce: 3 });
