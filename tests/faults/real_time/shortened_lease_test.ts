/**
 * If a lease ends sooner than a waiter was told, the waiter gets the lock without waiting for the
 * original expiry.
 */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, forceRelease } from "@dreamer/utils/lock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { concurrently } from "../../support/concurrently.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import {
  served,
  startWaiting,
  untilGone,
  waitInProcess,
} from "../../support/redis/queue_scene.ts";

concurrently(({ queueTest }) => {
  for (
    const by of [
      ...["a grant", "its holder", "an Upstash Lock"],
      ...["a grant after an expiry", "a forced release"],
    ]
  ) {
    queueTest(
      `a waiter is served after a lease that was shortened by ${by}`,
      async (scene) => {
        const { server, key } = scene;
        const [here, there] = await Promise.all([scene.open(), scene.open()]);
        const old = new Lock({ id: key, redis: here, lease: 120_000 });
        const isByHolder = by === "its holder" || by === "an Upstash Lock";
        const holder = by === "an Upstash Lock"
          ? undefined
          : await acquireLock(here, key, { ttl: 120 });
        if (holder === undefined) assert(await old.acquire());
        const brief = isByHolder
          ? undefined
          : startWaiting(here, key, { ttl: 60, label: "brief" });
        if (brief !== undefined) await untilNotifiable(server, key, 1);
        // With a deadline, the waiter would poll once before it, and find the lock free anyway.
        const next = startWaiting(there, key, { waitMs: Infinity });
        await untilNotifiable(server, key, brief === undefined ? 1 : 2);
        const expire = () => server.command("PEXPIRE", key, 0);
        if (by === "its holder") await holder!.extend(60);
        if (by === "an Upstash Lock") assert(await old.extend(-60_000));
        if (by === "a grant") await holder!.release();
        if (by === "a grant after an expiry") await expire();
        if (by === "a forced release") await forceRelease(here, key);
        await brief;
        const leftMs = Number(await server.command("PTTL", key));
        assert(leftMs > 0 && leftMs <= 60_000, `${leftMs} ms`);
        await expire();
        // The waiter isn't notified of the expiry, so it has to poll.
        const lock = await served(next);
        assert(await lock.release());
        await untilGone(server, key);
      },
    );
  }

  queueTest(
    "forceRelease() serves the next waiter, and the former holder learns of its loss",
    async (scene) => {
      const { server, key } = scene;
      const [on, script] = await Promise.all([scene.open(), scene.spawn()]);
      const first = await acquireLock(on, key);
      waitInProcess(script, key);
      await untilNotifiable(server, key, 1);
      await first.release();
      await script.next("held");
      const next = startWaiting(on, key);
      await untilNotifiable(server, key, 1);
      assertEquals(await forceRelease(on, key), true);
      const lock = await served(next);
      await script.next("lost");
      assert(await lock.release());
      await untilGone(server, key);
    },
  );
});
