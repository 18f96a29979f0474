/** Runs the contracts on quorums of memory backends and of real servers. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  type LockEvent,
  redlock,
  releaseAll,
} from "@dreamer/utils/lock";
import { connectTo, memory } from "@dreamer/utils/lock/memory";
import { clients, type OpenClient } from "../../../support/redis/clients.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { FlakyServer } from "../../../support/models/flaky.ts";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { stall } from "../../../support/time/stall.ts";
import { after, before, test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { eventContract } from "../../../api/contracts/event.ts";
import { lockContract } from "../../../api/contracts/lock.ts";
import { shutdownContract } from "../../../api/contracts/shutdown.ts";
import { waitContract } from "../../../api/contracts/wait.ts";

const SIZE = 3;
let servers: RedisServer[];
before(async () => {
  servers = await Promise.all(Array.from({ length: SIZE }, () => startRedis()));
});
after(() => Promise.all(servers.map((server) => server.stop())));

const noKeys = () => Promise.resolve(0);
const memories = (clock?: FakeClock) =>
  Array.from({ length: SIZE }, () => memory(clock && { clock }));
const nothing = () => Promise.resolve();

/** Returns the clean-up of a world, which asserts that `clock` has no timers left. */
function closing(clock: FakeClock) {
  return async () => {
    // Let the reply of the slowest server arrive.
    await settle();
    assertEquals(clock.pending, 0, "timers left behind");
  };
}

/** Opens a client for each server. */
async function openAll(name: string) {
  const kind = clients.find((kind) => kind.name === name)!;
  const opened: OpenClient[] = [];
  for (const { url } of servers) opened.push(await kind.open(url));
  const targets = opened.map(({ client }) => client);
  return {
    targets,
    close: async () => void await Promise.all(opened.map((it) => it.close())),
  };
}

/** Counts the leftover keys that match `pattern`, after waiting for the slowest server. */
async function keysOn(pattern: string): Promise<number> {
  const count = async () => {
    let keys = 0;
    for (const { command } of servers) {
      for (const key of await command("KEYS", pattern) as string[]) {
        if (!/:fence$/.test(key)) keys++;
        else if (Number(await command("PTTL", key)) < 0) keys++;
      }
    }
    return keys;
  };
  let left = 0;
  await until("no key is left", async () => (left = await count()) === 0)
    .catch(() => {});
  return left;
}

lockContract("redlock of memory backends", () => {
  const clock = new FakeClock();
  return Promise.resolve({
    on: redlock(memories(clock)),
    pass: (ms: number) => clock.advance(ms),
    keysLeft: noKeys,
    [Symbol.asyncDispose]: closing(clock),
  });
}, { hasFakeClock: true });

lockContract("redlock of memory backends, one unresponsive", () => {
  const clock = new FakeClock();
  const away = new FlakyServer({ clock });
  away.state = "frozen";
  const [a, b] = memories(clock);
  return Promise.resolve({
    on: redlock([a, b, away.on]),
    pass: (ms: number) => clock.advance(ms),
    keysLeft: noKeys,
    [Symbol.asyncDispose]: closing(clock),
  });
}, { hasFakeClock: true });

for (const name of ["ioredis", "redis"]) {
  lockContract(`redlock of ${name}`, async () => {
    const { targets, close } = await openAll(name);
    return {
      // Many calls start concurrently, and the machine may be busy.
      on: redlock(targets, { serverTimeoutMs: 10_000 }),
      pass: sleep,
      keysLeft: () => keysOn(`*contract:redlock of ${name}:*`),
      async [Symbol.asyncDispose]() {
        // The clean-up on the slowest server may still be running.
        await timersEnd();
        await close();
      },
    };
  });
}

eventContract("redlock of memory backends", (onEvent) => {
  const clock = new FakeClock();
  const clients = memories(clock).map(connectTo);
  return Promise.resolve({
    on: redlock(clients, { onEvent }),
    pass: (ms: number) => clock.advance(ms),
    async fail(isDown: boolean) {
      for (const it of clients) isDown ? it.goOffline() : it.goOnline();
      await settle();
    },
    [Symbol.asyncDispose]: closing(clock),
  });
}, { hasFakeClock: true });

waitContract("redlock of memory backends", "no queue", () => {
  const on = memories();
  const events: LockEvent[] = [];
  const onEvent = (event: LockEvent) => void events.push(event);
  return Promise.resolve({
    here: { on: redlock(on) },
    there: { on: redlock(on) },
    observed: { on: redlock(on, { onEvent }), events },
    pass: sleep,
    stall,
    served: (waiting) => waiting,
    untilQueued: () => sleep(15),
    keysLeft: noKeys,
    [Symbol.asyncDispose]: nothing,
  });
});

waitContract("redlock of ioredis", "no queue", async () => {
  const [here, there] = [await openAll("ioredis"), await openAll("redis")];
  const events: LockEvent[] = [];
  const onEvent = (event: LockEvent) => void events.push(event);
  return {
    here: { on: redlock(here.targets, { serverTimeoutMs: 10_000 }) },
    there: { on: redlock(there.targets, { serverTimeoutMs: 10_000 }) },
    observed: {
      on: redlock(here.targets, { onEvent, serverTimeoutMs: 10_000 }),
      events,
    },
    pass: sleep,
    stall,
    served: (waiting) => waiting,
    untilQueued: () => sleep(15),
    keysLeft: keysOn,
    async [Symbol.asyncDispose]() {
      await Promise.all([here.close(), there.close()]);
    },
  };
});

shutdownContract("redlock of ioredis", async () => {
  const [here, there] = [await openAll("ioredis"), await openAll("ioredis")];
  const options = { serverTimeoutMs: 10_000 };
  return {
    here: { on: redlock(here.targets, options) },
    there: { on: redlock(there.targets, options) },
    pass: sleep,
    async [Symbol.asyncDispose]() {
      await timersEnd();
      await Promise.all([here.close(), there.close()]);
    },
  };
});

test("releaseAll() of a quorum cancels its waiters, and no others", async () => {
  const servers = memories();
  const [here, there] = [redlock(servers), redlock(servers)];
  const held = await acquireLock(there, "k");
  const waitMs = 40_000;
  // The first waiter has the turn to poll the quorum, and the second waits for that turn.
  const theirs = acquireLock(there, "k", { waitMs });
  await settle();
  const mine = acquireLock(here, "k", { waitMs });
  const isCancelled = assertRejects(() => mine, LockBackendError);
  assertEquals(await releaseAll(here), {
    released: 0,
    unanswered: 0,
    cancelled: 1,
  });
  await isCancelled;
  assertEquals(await held.release(), true);
  assertEquals(await (await theirs).release(), true);
});
