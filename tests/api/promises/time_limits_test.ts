/**
 * Time limits: every call ends when the server is down or unresponsive, whatever the client's
 * timeouts are. The unit tests check the exact limits on a fake clock.
 */
import { assert, assertEquals, assertInstanceOf } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  fencedGet,
  fencedSet,
  forceRelease,
  inspectLock,
  listLocks,
  LockBackendError,
  type LockTarget,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import { runCases, type Store, useStores } from "../contracts/stores.ts";
import type { PostgresServer } from "../../support/postgres/server.ts";
import { startProxy } from "../../support/network/proxy.ts";
import type { RedisServer } from "../../support/redis/server.ts";
import { loadClientsFirst } from "../../support/redis/load_clients.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import * as cases from "../contracts/cases/time_limits.ts";

const stores = useStores();
runCases(stores, cases);

/** The ways in which a server stops replying. */
const outages: Record<
  string,
  (
    server: RedisServer | PostgresServer,
    wire: Awaited<ReturnType<typeof startProxy>>,
  ) => unknown
> = {
  "is down": (server, wire) => {
    wire.refuse(true);
    wire.cut();
    return server.kill();
  },
  "is unresponsive": (server) => server.freeze(),
  "is behind a half-open connection": (_, wire) => wire.hold(true),
};

/** Returns the result or the error of a call, or `null` if it has neither. */
const settled = (call: () => Promise<unknown>) =>
  call().then((value) => value ?? null, (error: unknown) => error);

/** Acquires some locks, and returns every call that needs the server. */
async function callsOn(
  { name, isPostgres }: Store,
  on: LockTarget,
): Promise<Record<string, () => Promise<unknown>>> {
  const ttl = 30;
  const [held, renewed, moved, old] = await Promise.all(
    ["held", "renewed", "moved", "old"].map((key) =>
      acquireLock(on, key, { ttl })
    ),
  );
  const several = await acquireLock(on, ["a", "b"], { ttl });
  const lock = new Lock({ id: "upstash", redis: on, lease: 30_000 });
  assert(await lock.acquire());
  const redlock = new Redlock([on]);
  const mutex = new RedisMutex({
    client: on,
    retryOptions: { retries: 1, minTimeout: 100 },
  });
  const json = moved.handOver();
  const list = async () => {
    for await (const _ of listLocks(on, "*"));
  };
  return {
    "acquireLock()": () => acquireLock(on, "1"),
    "acquireLock() of several": () => acquireLock(on, ["2", "3"]),
    "acquireLock() that waits": () => acquireLock(on, "4", { waitMs: 200 }),
    "acquireLock() with a token": () => acquireLock(on, "5", { fencing: true }),
    "withLock()": () => withLock(on, "6", () => {}),
    "withLock() that waits": () =>
      withLock(on, ["7", "8"], () => {}, { waitMs: 200 }),
    "once()": () => once(on, "result", () => {}, { keep: 0 }),
    "lock.release()": () => held.release(),
    "lock.release() of several": () => several.release(),
    "lock.extend()": () => renewed.extend(),
    "lock.extend() by owner": () =>
      new DistributedLock(on, "17", "me", ttl).extend(),
    "lock.acquire()": () => new DistributedLock(on, "9", "me", ttl).acquire(),
    "DistributedLock.resume()": () => DistributedLock.resume(on, json),
    "inspectLock()": () => inspectLock(on, "10"),
    // The minimal client has no method for SCAN.
    ...name === "minimal" ? {} : { "listLocks()": list },
    "forceRelease()": () => forceRelease(on, "11"),
    "fencedSet()": () => fencedSet(on, "12", "value", 1),
    "Lock.acquire()": () => new Lock({ id: "13", redis: on }).acquire(),
    "Lock.getStatus()": () => lock.getStatus(),
    "Lock.extend()": () => lock.extend(1_000),
    ...isPostgres ? {} : {
      "fencedGet()": () => fencedGet(on, "14", 1),
      "Debounce.call()": () =>
        new Debounce({ id: "debounce", redis: on, wait: 10, callback() {} })
          .call(),
    },
    "Redlock.acquire()": () => redlock.acquire("14", 30_000),
    "RedisMutex.lock()": () => mutex.lock("15"),
    "RedisMutex.checkLock()": () => mutex.checkLock("16"),
    "await using": async () => {
      await using _ = old;
    },
  };
}

/** Calls that resolve even during an outage. */
const QUIET = new Set(["await using"]);

const tests = stores.flatMap((store) =>
  Object.entries(outages).map(([how, start]) =>
    [
      `${store.name}: every call ends when the server ${how}`,
      async () => {
        await using server = await store.startServer();
        await using wire = await startProxy(server.port);
        await using it = await store.connect(
          server.url.replace(`:${server.port}`, `:${wire.port}`),
        );
        await acquireLock(it.on, "busy", { ttl: 30 });
        const calls = await callsOn(store, it.on);
        const outcomes = new Map<string, unknown>();
        const run = async (what: string, call: () => Promise<unknown>) =>
          outcomes.set(what, await settled(call));
        void run(
          "waiter",
          () =>
            acquireLock(it.on, "busy", { waitMs: 4_000, throwOnFail: false }),
        );
        // On a busy machine, the waiter can time out before a poll sees it in the queue.
        await until("it is queued", async () =>
          outcomes.has("waiter") ||
          (await inspectLock(it.on, "busy")).waiting === 1);
        await start(server, wire);
        try {
          for (const [what, call] of Object.entries(calls)) {
            void run(what, call);
          }
          for (const what of [...Object.keys(calls), "waiter"]) {
            await until(`${what} ends`, () => outcomes.has(what));
            const outcome = outcomes.get(what);
            // The waiter may return null, because the last reply that it got said that the lock was
            // taken.
            if (what === "waiter" && outcome === null) {
              continue;
            }
            if (QUIET.has(what)) assertEquals(outcome, null, what);
            else {
              assertInstanceOf(
                outcome,
                LockBackendError,
                `${what}: ${outcome}`,
              );
            }
          }
        } finally {
          server.thaw();
          wire.hold(false);
          // Otherwise the file would wait for the timers of held locks until their leases end.
          void releaseAll(it.on, { force: true });
        }
      },
    ] as const
  )
);

loadClientsFirst();
test.sideBySide(tests, () => {}, {
  atOnce: 10,
  timeoutMs: 240_000,
  allowTimers: "clean-ups are retried until they notice the closed client",
});
