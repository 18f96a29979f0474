/**
 * `waitMs` limits the wait for a taken lock, so the first reply counts even if a slow server or a
 * blocked process delays it for longer.
 */
import {
  assert,
  assertEquals,
  assertNotEquals,
  assertRejects,
} from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  type DistributedLock,
  forceRelease,
  listLocks,
  LockNotAcquiredError,
  type LockTarget,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { LockedError, RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { clients } from "../../support/redis/clients.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { stall } from "../../support/time/stall.ts";
import { loadClientsFirst } from "../../support/redis/load_clients.ts";
import { test, timersEnd } from "../../support/test.ts";
import { steadyTime } from "../../support/time/steady_time.ts";

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

/** The delay of each reply, and a `waitMs` that is shorter. */
const SLOW_MS = 250;
const WAIT_MS = 50;

/** The same for a client's first call, which needs several round trips. */
const FIRST_SLOW_MS = 900;
const FIRST_WAIT_MS = 1_800;

/** A quorum's timeout, and a delay that fits into it once but not twice. */
const SERVER_TIMEOUT_MS = 1_400;
const QUORUM_SLOW_MS = 750;

/**
 * The clients that send a command immediately. The others first open a connection, or wait for the
 * previous reply.
 */
const direct = clients.filter(({ name }) => !/pool|deno-redis/.test(name));

const first = direct.map(({ name, open }) =>
  [
    `${name}: a client's first call reports a taken lock although the server is slow`,
    async () => {
      await using server = await startRedis();
      await using _ = steadyTime([server]);
      await using wire = await startProxy(server.port);
      await using it = await open(wire.url);
      await server.command("SET", "taken", "somebody", "PX", 60_000);
      wire.delayReplies(FIRST_SLOW_MS);
      const options = { ttl: 20, waitMs: FIRST_WAIT_MS };
      await assertRejects(
        () => acquireLock(it.client, "taken", options),
        LockNotAcquiredError,
      );
    },
  ] as const
);

const quorums = direct.map(({ name, open }) =>
  [`${name}: a slow quorum reports a taken lock, not a timeout`, async () => {
    await using all = new AsyncDisposableStack();
    const on = [];
    for (let i = 0; i < 3; i++) {
      const server = all.use(await startRedis());
      all.use(steadyTime([server]));
      const wire = all.use(await startProxy(server.port));
      on.push(all.use(await open(wire.url)).client);
      await server.command("SET", "taken", "somebody", "PX", 60_000);
      wire.delayReplies(QUORUM_SLOW_MS);
    }
    const quorum = redlock(on, { serverTimeoutMs: SERVER_TIMEOUT_MS });
    for (const waitMs of [0, WAIT_MS]) {
      const options = { ttl: 20, waitMs };
      // Only the very first call has to check the servers before its attempt.
      await assertRejects(
        () => acquireLock(quorum, "taken", options),
        LockNotAcquiredError,
      );
      const quiet = { ...options, throwOnFail: false } as const;
      assertEquals(await acquireLock(quorum, "taken", quiet), null);
      await (await acquireLock(quorum, "free", options)).release();
    }
  }] as const
);

const calls = {
  "shortens a lease": (_: LockTarget, lock: DistributedLock) => lock.extend(60),
  "forces a release": (on: LockTarget) => forceRelease(on, "k"),
  "lists its locks": async (on: LockTarget) =>
    !(await listLocks(on, "k*", { foreign: false }).next()).done,
};
const steps = Object.entries(calls).map(([what, call]) =>
  [
    `a slow quorum ${what}, although that takes several round trips`,
    async () => {
      await using all = new AsyncDisposableStack();
      const wires: Awaited<ReturnType<typeof startProxy>>[] = [];
      const on = [];
      for (let i = 0; i < 3; i++) {
        const server = all.use(await startRedis());
        all.use(steadyTime([server]));
        wires.push(all.use(await startProxy(server.port)));
        on.push(all.use(await direct[0].open(wires[i].url)).client);
      }
      const quorum = redlock(on, { serverTimeoutMs: SERVER_TIMEOUT_MS });
      // Make the call once without a delay, so that the servers load the scripts.
      const first = await acquireLock(quorum, "k", { ttl: 600 });
      await call(quorum, first);
      await first.release();
      const lock = await acquireLock(quorum, "k", { ttl: 600 });
      for (const wire of wires) wire.delayReplies(QUORUM_SLOW_MS);
      assertNotEquals(await call(quorum, lock), false);
      for (const wire of wires) wire.delayReplies(0);
      await lock.release();
    },
  ] as const
);

const later = clients.map(({ name, open }) =>
  [`${name}: a slow reply is not reported as a timeout`, async () => {
    await using server = await startRedis();
    await using _ = steadyTime([server]);
    await using wire = await startProxy(server.port);
    await using it = await open(wire.url);
    const on = it.client;
    await (await acquireLock(on, "warm")).release();
    for (const key of ["taken", "b", "mutex:lock-taken"]) {
      await server.command("SET", key, "somebody", "PX", 60_000);
    }
    wire.delayReplies(SLOW_MS);
    for (const waitMs of [0, WAIT_MS]) {
      const options = { ttl: 20, waitMs };
      const taken: (string | string[])[] = ["taken", ["a", "b"]];
      for (const key of taken) {
        await assertRejects(
          () => acquireLock(on, key, options),
          LockNotAcquiredError,
        );
      }
      const quiet = { ...options, throwOnFail: false } as const;
      assertEquals(await acquireLock(on, "taken", quiet), null);
      assertEquals(await withLock(on, "taken", () => "inside", quiet), null);
      const free: (string | string[])[] = ["free", ["c", "d"]];
      for (const key of free) {
        const lock = await acquireLock(on, key, options);
        assert(lock.isAcquired());
        assertEquals(await lock.release(), true);
      }
    }
    const mutex = new RedisMutex({
      client: on,
      lockPrefix: "mutex",
      lockTimeout: 20_000,
      retryOptions: { retries: 1, minTimeout: WAIT_MS },
    });
    await assertRejects(() => mutex.lock("taken"), LockedError);
  }] as const
);

loadClientsFirst();
// An HTTP client doesn't report that it was closed, so its clean-ups continue after the test.
test.sideBySide([...first, ...quorums, ...steps, ...later], () => timersEnd(), {
  atOnce: 6,
  allowTimers: "a subscription outlives its last waiter by a second",
});

for (const { name, open } of direct) {
  test(`${name}: a taken lock is reported as taken although the process was blocked`, async () => {
    await using server = await startRedis();
    await using it = await open(server.url);
    await server.command("SET", "taken", "somebody", "PX", 60_000);
    await assertRejects(
      () => acquireLock(it.client, "taken"),
      LockNotAcquiredError,
    );
    await using time = steadyTime([server]);
    const acquiring = acquireLock(it.client, "taken", { ttl: 0.5 });
    acquiring.catch(() => {});
    await new Promise(setImmediate);
    stall(700);
    time.catchUp();
    await assertRejects(() => acquiring, LockNotAcquiredError);
  });
}

test(
  "a reply that arrives while the process is blocked is not reported as a timeout",
  async () => {
    await using server = await startRedis();
    const client = new Redis(server.url);
    const taken = await acquireLock(client, "busy:taken");
    const shortWait = { waitMs: 50, throwOnFail: false } as const;
    for (
      const [keys, isFree] of [
        ["busy:free", true],
        [["busy:free", "busy:other"], true],
        [["busy:free", "busy:taken"], false],
      ] as const
    ) {
      // The client is already connected, so the request is sent before the stall.
      const acquiring = acquireLock(client, keys, shortWait);
      await undefined;
      stall(400);
      const lock = await acquiring;
      assertEquals(lock !== null, isFree, String(keys));
      await lock?.release();
    }
    await taken.release();
    client.disconnect();
  },
  STAYS_SUBSCRIBED,
);
