/** A Redis user may access only some keys. The locks on those keys keep working. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, redis } from "@dreamer/utils/lock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { clients } from "../../support/redis/clients.ts";
import { concurrently } from "../../support/concurrently.ts";
import { startRedis } from "../../support/redis/server.ts";
import { until } from "../../support/time/until.ts";

concurrently(({ test }) => {
  for (const { name, open } of clients) {
    if (name !== "ioredis" && name !== "redis") continue;

    test(`${name}: shortening a lease needs no permission for the queue`, async () => {
      await using server = await startRedis();
      const user = `alone-${name}`;
      await server.command(
        ...["ACL", "SETUSER", user, "on", ">word", "+@all", "~lone*"],
      );
      const { host, port } = server;
      await using it = await open(`redis://${user}:word@${host}:${port}`);
      const lock = await acquireLock(it.client, `lone:${name}`);
      await lock.extend(10);
      assert(Number(await server.command("PTTL", lock.key)) <= 10_000);
      assert(lock.isAcquired());
      await server.command("DEL", lock.key);

      const id = `lone:old:${name}`;
      const old = new Lock({ id, redis: it.client, lease: 30_000 });
      assert(await old.acquire());
      assert(await old.extend(-20_000));
      assert(Number(await server.command("PTTL", id)) <= 10_000);
      await server.command("DEL", id);
    });

    test(`${name}: losing the permission for one key does not stop the renewal of another`, async () => {
      await using server = await startRedis();
      await server.command(
        ...["ACL", "SETUSER", name, "on", ">word", "+@all", "allchannels"],
        ...["~a*", "~{a*", "~b*", "~{b*"],
      );
      const { host, port } = server;
      await using it = await open(`redis://${name}:word@${host}:${port}`);
      const extended: string[] = [];
      const on = redis(it.client as Parameters<typeof redis>[0], {
        onEvent: ({ type, key }) => type === "extended" && extended.push(key),
      });
      const options = { ttl: 10, autoExtend: true };
      const [a, b] = await Promise.all(
        ["a", "b"].map((key) => acquireLock(on, `${key}:${name}`, options)),
      );
      await server.command(
        ...["ACL", "SETUSER", name, "resetkeys", "~a*", "~{a*"],
      );
      await until("the forbidden lock is lost", () => b.signal.aborted);
      assertEquals(a.signal.aborted, false);
      assertEquals([...new Set(extended)], [a.key]);
      assert(await a.release());
    });
  }
});
