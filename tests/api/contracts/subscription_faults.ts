/**
 * Waiters are served although the connection for their notifications fails.
 * Each client has its own code for that connection.
 */
import { assert, assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { untilNotifiable } from "../../support/notifiable.ts";
import type { ClientKind } from "../../support/redis/clients.ts";
import { concurrently } from "../../support/concurrently.ts";
import {
  served,
  startWaiting,
  untilGone,
} from "../../support/redis/queue_scene.ts";
import { until } from "../../support/time/until.ts";

/** Registers the tests for these kinds of clients. */
export function subscriptionFaults(kinds: ClientKind[]): void {
  concurrently(({ queueTest }) => {
    queueTest(
      "a subscription that stalls is replaced, and its waiters are served",
      async (scene) => {
        const { server, key } = scene;
        const proxy = await scene.proxy();
        const [on, there] = await Promise.all([
          scene.open(),
          scene.openSubscribingAt(proxy.port),
        ]);
        const holder = await acquireLock(on, key);
        const next = startWaiting(there, key);
        await untilNotifiable(server, key, 1);
        // The connection stalls but stays open, so the server thinks that it notified the waiter.
        proxy.hold(true);
        await holder.release();
        const lock = await served(next);
        const after = startWaiting(there, key);
        await untilNotifiable(server, key, 1);
        // From now on, only new connections work.
        proxy.freeze();
        const subscribed = proxy.requests.length;
        await until(
          "it subscribes again",
          () =>
            proxy.requests.slice(subscribed)
              .some(([command]) => /^subscribe$/i.test(command)),
        );
        assert(await lock.release());
        const nextLock = await served(after);
        assert(await nextLock.release());
        await untilGone(server, key);
      },
    );

    queueTest(
      "a waiter is served although its notification is lost",
      async (scene) => {
        const { server, key } = scene;
        const proxy = await scene.proxy();
        const [on, there] = await Promise.all([
          scene.open(),
          scene.openSubscribingAt(proxy.port),
        ]);
        for (const isPassedOn of [false, true]) {
          const waitMs = isPassedOn ? 20_000 : 0;
          const holder = await acquireLock(on, key, { waitMs });
          const next = startWaiting(there, key);
          await untilNotifiable(server, key, 1);
          // The connection of the previous round may still be closing.
          await until("one connection is open", () => proxy.connections === 1);
          const lost = proxy.loseNext();
          await holder.release();
          await lost;
          const lock = await served(next);
          assert(await lock.release());
          await untilGone(server, key);
        }
      },
    );

    queueTest(
      "waiters are served if their subscription breaks during the release",
      async (scene) => {
        const { server, key } = scene;
        const [on, there] = await Promise.all([
          scene.open(),
          scene.open(),
        ]);
        for (let round = 0; round < 5; round++) {
          const holder = await acquireLock(on, key);
          const next = [
            startWaiting(there, key),
            startWaiting(there, key, { localTurns: 16 }),
          ];
          await untilNotifiable(server, key, 2);
          const killed = server.command("CLIENT", "KILL", "TYPE", "pubsub");
          await Promise.all([killed, holder.release()]);
          const lock = await served(Promise.race(next));
          assert(await lock.release());
          const all = await Promise.all(next);
          assertEquals(all.filter((each) => each !== lock).length, 1);
          await Promise.all(all.map((each) => each.release()));
          await untilGone(server, key);
        }
      },
    );

    for (const how of ["refused", "unresponsive"]) {
      queueTest(
        `a waiter is served if the connection for its subscription is ${how}`,
        async (scene) => {
          const { server, key } = scene;
          const proxy = await scene.proxy();
          const [on, there] = await Promise.all([
            scene.open(),
            scene.openSubscribingAt(proxy.port),
          ]);
          const holder = await acquireLock(on, key);
          if (how === "refused") proxy.refuse(true);
          else proxy.hold(true);
          const next = startWaiting(there, key);
          await new Promise((done) => setTimeout(done, 200));
          await holder.release();
          const lock = await served(next);
          assert(await lock.release());
          await untilGone(server, key);
        },
      );
    }

    queueTest(
      "client tracking is enabled again after the subscription reconnects",
      async (scene) => {
        const { server } = scene;
        const on = await scene.open();
        const holder = await acquireLock(on, "k");
        const next = startWaiting(on, "k");
        await untilNotifiable(server, "k", 1);
        // The flag "t" marks a connection with client tracking.
        const findTrackingId = async (exceptId?: string) => {
          const all = String(
            await server.command("CLIENT", "LIST", "TYPE", "pubsub"),
          );
          const [id, flags] = /id=(\d+)[^]* flags=(\S*)/.exec(all)?.slice(1) ??
            [];
          return flags?.includes("t") && id !== exceptId ? id : undefined;
        };
        let id: string | undefined;
        await until("it tracks", async () => id = await findTrackingId());
        await server.command("CLIENT", "KILL", "TYPE", "pubsub");
        await until("it tracks again", async () => await findTrackingId(id));
        await holder.release();
        assert(await (await served(next)).release());
        await untilGone(server, "k");
      },
    );
  }, { kinds });
}
