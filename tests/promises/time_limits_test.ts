/**
 * Every call ends: with a server that is down, stopped, or behind a connection that
 * is only half open, whatever the client's own timeouts are.
 */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  fencedSet,
  forceRelease,
  inspectLock,
  listLocks,
  LockBackendError,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import { clients } from "../support/clients.ts";
import { type Proxy, startProxy } from "../support/proxy.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

/** How a server leaves its clients without an answer. */
const outages: Record<string, (server: RedisServer, wire: Proxy) => unknown> = {
  "is down": (server, wire) => {
    wire.refuse(true);
    wire.cut();
    return server.kill();
  },
  "is stopped": (server) => server.freeze(),
  "is behind a half-open connection": (_, wire) => wire.hold(true),
};

/** What a call came to: `null` where that is all the same. */
const settled = (call: () => Promise<unknown>) =>
  call().then((value) => value ?? null, (error: unknown) => error);

/** All calls that ask the server, by what their locks were before the outage. */
async function callsOn(
  name: string,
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
  const json = moved.toJSON();
  const debounce = new Debounce({
    id: "debounce",
    redis: on,
    wait: 10,
    callback: () => {},
  });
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
    "lock.release()": () => held.release(),
    "lock.release() of several": () => several.release(),
    "lock.extend()": () => renewed.extend(),
    "lock.acquire()": () => new DistributedLock(on, "9", "me", ttl).acquire(),
    "DistributedLock.resume()": () => DistributedLock.resume(on, json),
    "inspectLock()": () => inspectLock(on, "10"),
    // A client of four methods can't SCAN.
    ...name === "minimal" ? {} : { "listLocks()": list },
    "forceRelease()": () => forceRelease(on, "11"),
    "fencedSet()": () => fencedSet(on, "12", "value", 1),
    "Lock.acquire()": () => new Lock({ id: "13", redis: on }).acquire(),
    "Lock.getStatus()": () => lock.getStatus(),
    "Lock.extend()": () => lock.extend(1_000),
    "Debounce.call()": () => debounce.call(),
    "Redlock.acquire()": () => redlock.acquire("14", 30_000),
    "RedisMutex.lock()": () => mutex.lock("15"),
    "RedisMutex.checkLock()": () => mutex.checkLock("16"),
    "await using": async () => {
      await using _ = old;
    },
  };
}

/** Calls that have a value even then: there is nothing that they leave undone. */
const QUIET = new Set(["await using"]);

const stories: [name: string, fn: () => Promise<void>][] = [];

for (const { name, open } of clients) {
  for (const [how, begin] of Object.entries(outages)) {
    stories.push([
      `${name}: every call ends where the server ${how}`,
      async () => {
        await using server = await startRedis();
        await using wire = await startProxy(server.port);
        await using it = await open(wire.url);
        const calls = await callsOn(name, it.client);
        await server.command("SET", "busy", "somebody", "PX", 60_000);
        const options = { waitMs: 6_000, throwOnFail: false } as const;
        const queued = acquireLock(it.client, "busy", options)
          .catch((error) => error);
        const isQueued = async () =>
          await server.command("ZCARD", "{busy}:line") === 1;
        await until("somebody is in the queue", isQueued);
        await begin(server, wire);
        const waiting = new Set(Object.keys(calls));
        const all = Object.entries(calls).map(async ([what, call]) => {
          const outcome = await settled(call);
          waiting.delete(what);
          if (QUIET.has(what)) assertEquals(outcome, null, what);
          else {assert(
              outcome instanceof LockBackendError,
              `${what} ${outcome}`,
            );}
        });
        // Somebody had it when the server was last heard of.
        all.push(queued.then((outcome) => {
          const isKnown = outcome === null ||
            outcome instanceof LockBackendError;
          assert(isKnown, `queued ${outcome}`);
        }));
        let timer: ReturnType<typeof setTimeout> | undefined;
        const limit = new Promise<never>((_, reject) => {
          const late = () => reject(new Error(`No end: ${[...waiting]}`));
          timer = setTimeout(late, 30_000);
        });
        try {
          await Promise.race([Promise.all(all), limit]);
        } finally {
          clearTimeout(timer);
          server.thaw();
          wire.hold(false);
        }
      },
    ]);
  }
}

test.sideBySide(stories, () => {}, {
  atOnce: 10,
  timeoutMs: 240_000,
  allowTimers: "what may have been done is cleaned up until its lease is over",
});
