/**
 * A holder or a waiter is killed. The next waiter gets the lock, and nothing is
 * left on the server.
 */
import { assert, assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { concurrently } from "../support/concurrently.ts";
import { untilNotifiable } from "../support/notifiable.ts";
import {
  served,
  startWaiting,
  untilGone,
  untilOwnerChanges,
  waitInProcess,
} from "../support/redis/queue_scene.ts";

concurrently(({ queueTest }) => {
  queueTest(
    "the next waiter is served when the lease of a killed holder expires",
    async (scene) => {
      const { server, key } = scene;
      const [on, script] = await Promise.all([scene.open(), scene.spawn()]);
      waitInProcess(script, key, { ttl: 600, autoExtend: true });
      await script.next("held");
      const next = startWaiting(on, key);
      await untilNotifiable(server, key, 1);
      script.kill();
      await script.exited;
      const leftMs = Number(await server.command("PTTL", key));
      assert(leftMs > 0 && leftMs <= 600_000, `${leftMs} ms are left`);
      await server.command("PEXPIRE", key, 1);
      const lock = await served(next);
      assert(await lock.release());
      await untilGone(server, key);
    },
  );

  queueTest(
    "the request of a killed waiter does not block a free lock",
    async (scene) => {
      const { server, key } = scene;
      const [on, script] = await Promise.all([scene.open(), scene.spawn()]);
      // This lock is never released, as if its holder had crashed.
      const { owner } = await acquireLock(on, key, { ttl: 600 });
      waitInProcess(script, key);
      await untilNotifiable(server, key, 1);
      script.kill();
      await script.exited;
      await server.command("PEXPIRE", key, 1);
      await untilOwnerChanges(server, key, owner);
      // The killed waiter's request is still queued, but must not block anyone.
      assertEquals(await server.command("EXISTS", key, `{${key}}:line`), 1);
      const keys = [key, `${key}:2`];
      const lock = await acquireLock(on, keys, { throwOnFail: false });
      assert(lock !== null, "the free lock was reported as taken");
      assert(await lock.release());
      await untilGone(server, key);
    },
  );

  queueTest("a release skips a waiter that was killed", async (scene) => {
    const { server, key } = scene;
    const [on, script] = await Promise.all([scene.open(), scene.spawn()]);
    const holder = await acquireLock(on, key, { fencing: true });
    waitInProcess(script, key, { fencing: true });
    await untilNotifiable(server, key, 1);
    const next = startWaiting(on, key, { fencing: true });
    await untilNotifiable(server, key, 2);
    script.kill();
    await script.exited;
    await holder.release();
    const lock = await served(next);
    assert(lock.fencingToken! > holder.fencingToken!);
    assert(await lock.release());
    await untilGone(server, key);
  });
});
