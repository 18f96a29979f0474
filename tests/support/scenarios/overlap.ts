/**
 * Runs many callers that keep locking random sets of a few keys. No two callers may hold the same
 * key at the same time, and none may wait forever.
 */
import {
  acquireLock,
  type DistributedLock,
  type LockTarget,
} from "@dreamer/utils/lock";

/** The settings of a run. */
export interface Overlap {
  /** Where the locks are stored. If there are several targets, the callers are spread over them. */
  readonly on: readonly LockTarget[];
  readonly clients: number;
  readonly seconds: number;
  /** The prefix of all keys. */
  readonly prefix: string;
  /** A wait that takes longer than this counts as a deadlock. */
  readonly waitMs: number;
  readonly ttl: number;
  /** Returns a number in [0, 1). */
  random(): number;
}

/** The result of a run. `problems` lists the violations and errors. */
export interface Outcome {
  readonly served: number;
  readonly problems: readonly string[];
}

const KEYS = 12;

/** Runs the callers until the time is up. */
export async function overlap(options: Overlap): Promise<Outcome> {
  const { on, clients, seconds, prefix, waitMs, ttl, random } = options;
  const upTo = (most: number) => Math.floor(random() * most);
  const endsAt = performance.now() + seconds * 1_000;
  const problems: string[] = [];
  let served = 0;
  const holders = new Map<string, DistributedLock>();
  await Promise.all(Array.from({ length: clients }, async (_, i) => {
    // Each caller makes at least one attempt, however slow the machine is.
    do {
      const keys = Array.from(
        { length: 2 + upTo(5) },
        () => `${prefix}:${upTo(KEYS)}`,
      );
      try {
        const lock = await acquireLock(on[i % on.length], keys, {
          waitMs,
          ttl,
          throwOnFail: true,
        });
        for (const key of lock.keys) {
          if (holders.get(key)?.isAcquired() && lock.isAcquired()) {
            problems.push(`Two callers held ${key} at the same time`);
          }
          holders.set(key, lock);
        }
        if (upTo(3) === 0) await new Promise((done) => setTimeout(done, 2));
        lock.assertHeld();
        await lock.release();
        served++;
      } catch (error) {
        problems.push(String(error));
      }
    } while (performance.now() < endsAt);
  }));
  return { served, problems };
}
