/**
 * A Cluster migrates slots while locks are held and waited for. A slot is "open" during its
 * migration. Redis then refuses a script with several keys (TRYAGAIN) unless all of them exist on
 * one master, so no waiter is granted a lock until the migration has finished.
 */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Cluster } from "ioredis";

import {
  acquireLock,
  DistributedLock,
  fencedGet,
  fencedSet,
  forceRelease,
  forgetResult,
  inspectLock,
  LockBackendError,
  type LockEvent,
  LockLostError,
  type LockOptions,
  type LockTarget,
  once,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../../src/backends/redis/clients/ioredis.ts";
import { attachIoredisAdapter } from "../../../../src/backends/redis/clients/ioredis.ts";
import { clusterClients } from "../../../support/redis/cluster_clients.ts";
import { documentedUser } from "../../../support/redis/documented_user.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../../support/redis/cluster.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { after, before, test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const PATIENT = { ttl: 30, waitMs: 25_000, localTurns: 0 } as const;

let cluster: RedisCluster;
before(async () => {
  cluster = await startCluster();
  // An unassigned slot in one test must not take the Cluster down for the others.
  await cluster.command("CONFIG", "SET", "cluster-require-full-coverage", "no");
});
after(() => cluster.stop());

const PREFIXES = {
  "no prefix": {},
  "a prefix": { keyPrefix: "app:" },
  "a prefix for its nodes": { redisOptions: { keyPrefix: "app:" } },
};

for (const [what, options] of Object.entries(PREFIXES)) {
  test(`ioredis with ${what} sends WAIT only to the master of the lock`, async () => {
    const client = new Cluster([cluster.urls[0]], options);
    try {
      await until("the client is ready", () => client.status === "ready");
      const port = attachIoredisAdapter(client);
      const key = `confirmed with ${what}`;
      const name = (what === "no prefix" ? "" : "app:") + key;
      const confirm = () =>
        port.evalAndWait!("return KEYS[1]", [key], [], 0, 1);
      assertEquals(await confirm(), [name, 0]);
      const move = await cluster.move(name);
      const refusal = await confirm().catch((error) => error.message);
      await move.finish();
      assertEquals(String(refusal).split(" ")[0], "ASK");
      await assertRejects(confirm, Error, "MOVED");
      await client.get(key);
      assertEquals(await confirm(), [name, 0]);
    } finally {
      client.disconnect();
    }
  });
}

interface Scene {
  readonly name: string;
  readonly key: string;
  readonly queueKey: string;
  readonly fence: string;
  /** Two clients, which stand for two processes. */
  readonly on: readonly [LockTarget, LockTarget];
}

const scenarios: [name: string, fn: () => Promise<void>][] = [];

function scenario(sentence: string, fn: (scene: Scene) => Promise<void>): void {
  for (const { name, open } of clusterClients) {
    scenarios.push([`${name}: ${sentence}`, async () => {
      await using here = await open(cluster.urls);
      await using there = await open(cluster.urls);
      const key = `slot:${name}:${sentence}`;
      const [queueKey, fence] = [`{${key}}:line`, `{${key}}:fence`];
      await fn({ name, key, queueKey, fence, on: [here.client, there.client] });
      await until("no key is left", async () => {
        for (const master of cluster.masters) {
          // A master that doesn't serve the slot replies with MOVED.
          const left = await master.command("EXISTS", key, queueKey).catch(() =>
            0
          );
          if (left !== 0) return false;
        }
        return true;
      });
    }]);
  }
}

/** How long a slot stays open, so that the calls in progress are refused. */
const REFUSED_MS = 150;

function untilQueueHas(queueKey: string, count: number): Promise<void> {
  return until(
    `the queue has ${count} waiter(s)`,
    async () => await cluster.commandFor(queueKey, "ZCARD", queueKey) === count,
  );
}

/** Starts waiting for `key`. The test can await the result later. */
function wait(on: LockTarget, key: string, options: LockOptions = {}) {
  const all = { ...PATIENT, ...options, throwOnFail: true } as const;
  const waiting = acquireLock(on, key, all);
  waiting.catch(() => {});
  return waiting;
}

scenario("a lock moves together with its waiters", async (scene) => {
  const { key, queueKey, fence, on } = scene;
  const holder = await acquireLock(on[0], key, { fencing: true });
  const order: number[] = [];
  const all: Promise<DistributedLock>[] = [];
  for (const nth of [0, 1, 2, 3]) {
    const waiting = wait(on[nth % 2], key, { fencing: true });
    waiting.then(() => order.push(nth), () => {});
    all.push(waiting);
    await untilQueueHas(queueKey, all.length);
  }
  const move = await cluster.move(key);
  await move.keys(key);
  const released = holder.release();
  await sleep(REFUSED_MS);
  await move.keys(queueKey);
  await move.keys(fence);
  await sleep(REFUSED_MS);
  assertEquals(order, [], "a waiter was served during the migration");
  await move.finish();
  assertEquals(await released, true);
  let token = holder.fencingToken!;
  for (const [nth, waiting] of all.entries()) {
    const lock = await waiting;
    assertEquals(order.length, nth + 1, "two holders");
    assert(lock.fencingToken! > token, "the fencing token did not increase");
    token = lock.fencingToken!;
    lock.assertHeld();
    assertEquals(await lock.release(), true);
  }
  assertEquals(order, [0, 1, 2, 3]);
});

scenario(
  "a waiter that arrives during a migration is served",
  async (scene) => {
    const { key, queueKey, on } = scene;
    const holder = await acquireLock(on[0], key, { ttl: 30 });
    const move = await cluster.move(key);
    let isServed = false;
    const waiting = wait(on[1], key);
    waiting.then(() => isServed = true, () => {});
    await sleep(REFUSED_MS);
    await move.finish();
    await untilQueueHas(queueKey, 1);
    assert(!isServed, "two holders");
    holder.assertHeld();
    assertEquals(await holder.release(), true);
    assertEquals(await (await waiting).release(), true);
  },
);

/** GLIDE retries a refused script until release() times out, so a clean-up releases the lock. */
async function releaseAfter(
  move: { finish(): Promise<unknown> },
  lock: DistributedLock,
): Promise<void> {
  await assertRejects(() => lock.release(), LockBackendError);
  await move.finish();
}

scenario(
  "a lock is acquired and released in a slot that stays open",
  async (scene) => {
    const { name, key, on } = scene;
    const options = { ttl: 600, throwOnFail: true } as const;
    const holder = await acquireLock(on[0], key, options);
    const move = await cluster.move(key);
    if (name === "glide cluster") return await releaseAfter(move, holder);
    assertEquals(await holder.release(), true);
    const second = await acquireLock(on[1], key, options);
    const refused = { throwOnFail: false, ttl: 30 } as const;
    assertEquals(await acquireLock(on[0], key, refused), null);
    // A waiter can't join the queue of an open slot, so it may fail instead of returning null.
    const end = await acquireLock(on[0], key, { ...refused, waitMs: 1_500 })
      .catch((error) => error);
    assert(end === null || end instanceof LockBackendError, String(end));
    await second.extend();
    // Shortening a lease uses another script than extending it.
    await second.extend(60);
    assert(second.remainingMs <= 60_000);
    await second.extend();
    assertEquals(await second.release(), true);
    await move.finish();
  },
);

scenario("a renewed lock stays held during a migration", async (scene) => {
  const { key, on } = scene;
  let losses = 0;
  const renewals: LockEvent[] = [];
  const observed = redis(on[0] as IoredisClient, {
    onEvent: (event) => event.type === "extended" && renewals.push(event),
  });
  await withLock(observed, key, async (lock) => {
    lock.signal.addEventListener("abort", () => losses++);
    const renewal = async () => {
      const { length } = renewals;
      await until("the lock is renewed", () => renewals.length > length);
    };
    const move = await cluster.move(key);
    await renewal();
    await move.keys(key);
    await renewal();
    await move.finish();
    lock.assertHeld();
  }, { ttl: 12 });
  assertEquals(losses, 0);
});

scenario("a lock is resumed in an open slot", async ({ key, on }) => {
  const json = JSON.stringify(
    (await acquireLock(on[0], key, { ttl: 30 })).handOver(),
  );
  const move = await cluster.move(key);
  const lock = await DistributedLock.resume(on[1], json);
  await move.finish();
  assertEquals(await lock.release(), true);
});

scenario(
  "the last shared holder keeps its lock in an open slot",
  async (scene) => {
    const { key, on } = scene;
    const options = { ttl: 30, shared: true } as const;
    const first = await acquireLock(on[0], key, options);
    const last = await acquireLock(on[1], key, options);
    await first.release();
    const move = await cluster.move(key);
    await last.extend();
    await last.extend(20);
    await move.finish();
    assertEquals(await last.release(), true);
  },
);

scenario(
  "the only holder of a permit renews and releases it in an open slot",
  async ({ name, key, on }) => {
    const lock = await acquireLock(on[0], key, { ttl: 30, permits: 2 });
    const move = await cluster.move(key);
    await lock.extend();
    if (name === "glide cluster") return await releaseAfter(move, lock);
    assertEquals(await lock.release(), true);
    await move.finish();
  },
);

scenario(
  "a release in an open slot is not left half done when all of the lock's keys exist",
  async (scene) => {
    const { key, queueKey, on } = scene;
    const options = { ttl: 600, shared: true, fencing: true } as const;
    const first = await acquireLock(on[0], key, options);
    const last = await acquireLock(on[0], key, options);
    await first.release();
    const next = wait(on[1], key);
    await untilQueueHas(queueKey, 1);
    const move = await cluster.move(key);
    const releasing = last.release().catch(() => {});
    await sleep(REFUSED_MS);
    await move.finish();
    await releasing;
    assertEquals(await (await next).release(), true);
  },
);

scenario("a result is replaced in an open slot", async ({ key, on }) => {
  const options = { keep: 0.05, stale: 30 };
  await once(on[0], key, () => 1, options);
  const lock = await acquireLock(on[0], key);
  const move = await cluster.move(key);
  await forgetResult(on[1], key);
  await move.finish();
  await lock.release();
  assertEquals(await once(on[1], key, () => 2, options), 2);
});

scenario(
  "inspectLock() and forceRelease() wait for a short migration",
  async ({ key, on }) => {
    await acquireLock(on[0], key, { ttl: 600 });
    const move = await cluster.move(key);
    const inspecting = inspectLock(on[1], `{${key}}:other`);
    const freeing = forceRelease(on[1], key);
    const both = Promise.all([inspecting.then(({ held }) => held), freeing]);
    both.catch(() => {});
    await sleep(REFUSED_MS);
    await move.finish();
    assertEquals(await both, [false, true]);
  },
);

scenario(
  "fencedGet(), fencedSet() and forgetResult() wait for a short migration",
  async ({ key, on }) => {
    await once(on[0], key, () => 1, { keep: 600 });
    const move = await cluster.move(key);
    const all = Promise.all([
      fencedGet(on[1], `{${key}}:missing`, 1),
      fencedSet(on[1], `{${key}}:value`, "new", 1),
      forgetResult(on[1], key),
    ]);
    all.catch(() => {});
    await sleep(REFUSED_MS);
    await move.finish();
    assertEquals(await all, [null, true, true]);
  },
);

scenario(
  "a lock has one holder while its slot moves repeatedly",
  async (scene) => {
    const { name, key, queueKey, on } = scene;
    let inside = 0;
    let done = 0;
    let isMoving = true;
    const work = async (nth: number) => {
      while (isMoving) {
        await withLock(on[nth % 2], key, async (lock) => {
          assertEquals(++inside, 1, "two holders");
          await sleep(nth % 3);
          lock.assertHeld();
          inside--;
          done++;
        }, { ...PATIENT, fencing: true, localTurns: nth < 3 ? 16 : 0 }).catch(
          (error) => {
            // GLIDE has its own timeout, which is 250 ms by default.
            const isItsOwn = error instanceof LockBackendError &&
              error.reply === undefined;
            if (name.startsWith("glide") && isItsOwn) return;
            // A redirected release is resent, and may then find the next holder. The count of
            // holders above shows that the two didn't overlap.
            if (!(error instanceof LockLostError)) throw error;
          },
        );
      }
    };
    const all = Promise.all([0, 1, 2, 3, 4, 5].map(work));
    all.catch(() => {});
    try {
      for (let times = 0; times < 6; times++) {
        const before = done;
        await until("another worker has held the lock", () => done > before);
        const move = await cluster.move(key);
        await sleep(times * 10);
        if (times % 2 === 0) await move.keys(queueKey);
        else await move.keys(key);
        await sleep(30);
        await move.finish();
      }
    } finally {
      // Stop the workers even after a failure. A closed client rejects immediately, so their loops
      // would starve the event loop.
      isMoving = false;
    }
    await all;
  },
);

scenario(
  "the holder and its waiters survive while their slot is unassigned",
  async (scene) => {
    const { key, queueKey, on } = scene;
    const slot = Number(
      await cluster.masters[0].command("CLUSTER", "KEYSLOT", key),
    );
    const home = await (async () => {
      for (const master of cluster.masters) {
        const slots = await master.command("GET", key).then(
          () => true,
          () => false,
        );
        if (slots) return master;
      }
      throw new Error("No master serves the key");
    })();
    const holder = await acquireLock(on[0], key, { ttl: 30 });
    const next = wait(on[1], key);
    await untilQueueHas(queueKey, 1);
    await home.command("CLUSTER", "DELSLOTS", slot);
    const options = { ttl: 30, throwOnFail: false } as const;
    const error = await assertRejects(
      () => acquireLock(on[1], key, options),
      LockBackendError,
    );
    // ioredis reports the error of its last retry, which may come from any master.
    assert(/^(CLUSTERDOWN|MOVED|ASK)$/.test(error.reply!), error.reply);
    const later = wait(on[0], key);
    const released = holder.release();
    await sleep(200);
    await home.command("CLUSTER", "ADDSLOTS", slot);
    assertEquals(await released, true);
    const order: string[] = [];
    next.then(() => order.push("next"), () => {});
    later.then(() => order.push("later"), () => {});
    assertEquals(await (await next).release(), true);
    assertEquals(await (await later).release(), true);
    assertEquals(order, ["next", "later"]);
  },
);

test("the documented user follows a lock that has moved", async () => {
  for (const words of documentedUser()) await cluster.command(...words);
  const client = new Cluster([cluster.urls[0]], {
    redisOptions: { username: "locks", password: "password" },
    slotsRefreshTimeout: 30_000,
  });
  try {
    const lock = await acquireLock(client, "lock:moved", { ttl: 600 });
    const move = await cluster.move(lock.key);
    await move.keys(lock.key);
    await lock.extend().finally(() => move.finish());
    assertEquals(await lock.release(), true);
  } finally {
    client.disconnect();
  }
  await timersEnd();
});

test.sideBySide(scenarios, timersEnd, { atOnce: 2 });
