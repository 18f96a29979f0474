/**
 * Another program writes to a lock's keys on a shared server. Waiters and other
 * locks keep working.
 */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  forgetResult,
  LockBackendError,
  once,
} from "@dreamer/utils/lock";
import { untilNotifiable } from "../../support/notifiable.ts";
import { clients } from "../../support/redis/clients.ts";
import { concurrently } from "../../support/concurrently.ts";
import {
  served,
  startWaiting,
  untilGone,
} from "../../support/redis/queue_scene.ts";
import { startRedis } from "../../support/redis/server.ts";
import { until } from "../../support/time/until.ts";

concurrently(({ test, queueTest }) => {
  test("a release skips malformed entries of the queue", async () => {
    await using server = await startRedis();
    await using client = await clients[0].open(server.url);
    const on = client.client;
    const members = ["", "stray", "20000 1", "x 0 a@b"];
    await Promise.all(members.map(async (member, i) => {
      const key = `stray:${i}`;
      const queue = `{${key}}:line`;
      const lock = await acquireLock(on, key, { ttl: 60 });
      await server.command("ZADD", queue, 5, member);
      const options = { ttl: 60, waitMs: 40_000, localTurns: 0 };
      const next = acquireLock(on, key, options);
      await until(
        "the waiter is queued",
        async () => await server.command("ZCARD", queue) === 2,
      );
      assertEquals(await lock.release(), true, `"${member}"`);
      assertEquals(await (await next).release(), true);
    }));
  });

  test("once() and forgetResult() treat a malformed result as missing", async () => {
    await using server = await startRedis();
    await using client = await clients[0].open(server.url);
    const on = client.client;
    for (const stray of ["stray", "beef", "BEEF 5 1", "beef 5-5 1", "5 "]) {
      await server.command("SET", "{stray}:result", stray);
      assertEquals(await once(on, "stray", () => 7, { keep: 60 }), 7, stray);
      await server.command("SET", "{stray}:result", stray);
      await forgetResult(on, "stray");
      assertEquals(await server.command("EXISTS", "{stray}:result"), 0, stray);
    }
  });

  queueTest(
    "a waiter polls while another library holds the key",
    async (scene) => {
      const { server, key } = scene;
      const on = await scene.open();
      await server.command("SET", key, "another library's", "PX", 60_000);
      const next = startWaiting(on, key);
      await untilNotifiable(server, key, 1);
      const countScriptCalls = async () =>
        Number(
          /cmdstat_evalsha:calls=(\d+)/.exec(
            String(await server.command("INFO", "commandstats")),
          )?.[1] ?? 0,
        );
      const before = await countScriptCalls();
      // Behind a holder of this library, the waiter would poll once at most.
      await until(
        "the waiter has polled several times",
        async () => await countScriptCalls() > before + 4,
      );
      await server.command("DEL", key);
      const lock = await served(next);
      assert(await lock.release());
      await untilGone(server, key);
    },
  );

  queueTest(
    "a key of the wrong type fails only the waiters of its own lock",
    async (scene) => {
      const { server, key } = scene;
      const [here, there] = await Promise.all([
        scene.open(),
        scene.open(),
      ]);
      const [corrupt, intact] = ["spoilt", "sound"].map((it) => `${it}:${key}`);
      for (const fencing of [false, true]) {
        const all = await Promise.all(
          [corrupt, intact].map((it) => acquireLock(here, it)),
        );
        const waiting = [corrupt, intact].map((it) =>
          startWaiting(there, it, { fencing })
        );
        for (const it of [corrupt, intact]) {
          await untilNotifiable(server, it, 1);
        }
        const beside = `{${corrupt}}:${fencing ? "fence" : "line"}`;
        await server.command("DEL", beside);
        await server.command("LPUSH", beside, "foreign");
        if (fencing) await server.command("DEL", corrupt);
        // After it resubscribes, the client polls for all keys in one command.
        await server.command("CLIENT", "KILL", "TYPE", "pubsub");
        const error = await waiting[0].catch((error) => error);
        assert(error instanceof LockBackendError, `${error}`);
        assertEquals(error.reply, "WRONGTYPE");
        // The holder can still shorten its lease.
        if (!fencing) await all[0].extend(10);
        await all[1].release();
        assert(await (await waiting[1]).release());
        await server.command("DEL", beside);
        await all[0].release();
      }
    },
  );
});
