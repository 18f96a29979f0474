/**
 * The keys that somebody waits for, in one place, so that they are found quickly among
 * millions of others. Waiters add a key when they have waited for more than a second, so
 * short waits cost nothing more.
 */

import type { QueueRequest } from "../../../core/backend/server_queue.ts";
import { systemClock } from "../../../core/util/clock.ts";
import type { RedisAdapter } from "../clients/adapter.ts";
import { define, run } from "../commands/script.ts";

/** The name of the index. Users have the rights to keys that begin with `lock:`. */
export const INDEX = "lock:inbox:queues";
/** How long a key stays there unless it is added again. */
const INDEXED_MS = 30_000;
/** How many keys are read at most: the last ones. */
const MOST_READ = 1_000;

const ADD = define({
  keys: ["index"],
  lua: `local now = tonumber(redis.call("TIME")[1])
for _, key in ipairs(ARGV) do redis.call("ZADD", index, now, key) end
redis.call("ZREMRANGEBYSCORE", index, "-inf", now - ${INDEXED_MS / 1000})
redis.call("PEXPIRE", index, ${INDEXED_MS})
return 1`,
  decode: () => {},
});

const READ = define({
  keys: ["index"],
  args: [],
  lua: `return redis.call("ZREVRANGE", index, 0, ${MOST_READ - 1})`,
  decode: (reply) => (reply as unknown[]).map(String),
});

/** Clients that poll repeat a request at once, so only later repeats count. */
const SHORT_MS = 1_000;

/** What one process knows of a key. */
interface Known {
  /** When a request for it was repeated first. */
  readonly since: number;
  /** When it was added last. */
  addedAt: number;
}

/** What one process adds to the index. */
export class QueueIndex {
  readonly #redis: RedisAdapter;
  /** In the order in which they were added. */
  readonly #known = new Map<string, Known>();

  constructor(redis: RedisAdapter) {
    this.#redis = redis;
  }

  /** Adds the keys of requests that are repeated, unless that was done lately. */
  add(requests: readonly QueueRequest[], isPolling: boolean): void {
    const now = systemClock.now();
    for (const [key, { since, addedAt }] of this.#known) {
      if (now - Math.max(since, addedAt) < INDEXED_MS) break;
      this.#known.delete(key);
    }
    const keys: string[] = [];
    for (const { key, ticket } of requests) {
      if (ticket === undefined) continue;
      const known = this.#known.get(key) ??
        { since: isPolling ? now : now - SHORT_MS, addedAt: -Infinity };
      const isDue = now - known.since >= SHORT_MS &&
        now - known.addedAt > INDEXED_MS / 2;
      if (isDue) {
        this.#known.delete(key);
        known.addedAt = now;
        keys.push(key);
      }
      this.#known.set(key, known);
    }
    if (keys.length === 0) return;
    // Without waiting for the answer: a key that is missing is found by a SCAN.
    run(this.#redis, ADD, [INDEX], keys).catch(() => {});
  }
}

/** The keys in the index. Nobody may wait for them any more. */
export function readIndex(redis: RedisAdapter): Promise<string[]> {
  return run(redis, READ, [INDEX], []);
}
