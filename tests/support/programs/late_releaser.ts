/** A process that releases locks in the ways that its arguments name. It prints each one's warnings. */
import {
  acquireLock,
  DistributedLock,
  forceRelease,
  type LockOptions,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { args, say } from "../processes/child.ts";
import { recordWarnings } from "../recorded_warnings.ts";
import { FakeClock } from "../time/fake_clock.ts";

const clock = new FakeClock();
const on = memory({ clock });
const outlastLease = () => clock.advance(31_000);

async function releaseLate(lock: { release(): Promise<unknown> }) {
  await outlastLease();
  return await lock.release();
}

const acquire = (key: string | string[], options: LockOptions = {}) =>
  acquireLock(on, key, { ...options, throwOnFail: true });

const ways: Record<string, (key: string) => Promise<unknown>> = {
  plain: async (key) => releaseLate(await acquire(key)),
  waited: async (key) => releaseLate(await acquire(key, { waitMs: 100 })),
  async severalKeys(key) {
    const other = await acquire(`${key}:2`);
    const acquiring = acquire([key, other.key], { waitMs: 100 });
    await clock.advance(10);
    await other.release();
    return releaseLate(await acquiring);
  },
  async customOwner(key) {
    const lock = new DistributedLock(on, key, "owner", 30);
    await lock.acquire();
    return releaseLate(lock);
  },
  async slept(key) {
    const lock = await acquire(key);
    clock.suspend(31_000);
    await forceRelease(on, key);
    return lock.release();
  },
  async acquiredAgain(key) {
    const lock = await acquire(key);
    lock.signal.throwIfAborted();
    await lock.release();
    await lock.acquire();
    return releaseLate(lock);
  },

  async twice(key) {
    const lock = await acquire(key);
    await lock.release();
    return releaseLate(lock);
  },
  async atLastMoment(key) {
    const lock = await acquire(key);
    await clock.advance(29_990);
    return !await lock.release() || releaseLate(lock);
  },
  async forced(key) {
    const lock = await acquire(key);
    await forceRelease(on, key);
    return lock.release();
  },
  async taken(key) {
    const lock = await acquire(key);
    await forceRelease(on, key);
    await acquire(key);
    await lock.extend().catch(() => {});
    return lock.release();
  },
  async signal(key) {
    const lock = await acquire(key);
    lock.signal.throwIfAborted();
    return releaseLate(lock);
  },
  onEvent: async (key) =>
    releaseLate(await acquireLock(memory({ clock, onEvent() {} }), key)),
  withLock: (key) =>
    withLock(on, key, releaseLate, { autoExtend: false }).catch(() => false),
  async Lock(id) {
    const lock = new Lock({ id, redis: on });
    await lock.acquire();
    return releaseLate(lock);
  },
  Redlock: async (key) =>
    releaseLate((await new Redlock([on]).acquire(key, 10_000))!),
  async RedisMutex(key) {
    const { unlock } = await new RedisMutex({ client: on }).lock(key);
    return await releaseLate({ release: unlock }) ?? false;
  },
};

const warnings = recordWarnings();
for (const way of args) {
  const before = warnings.all.length;
  const result = await ways[way](way);
  say({ type: "released", way, result, warnings: warnings.all.slice(before) });
}
