/**
 * Records when an operation of several commands last got a reply, so that a quorum doesn't mistake
 * an unfinished operation for an unresponsive server.
 */

import { systemClock } from "../../../core/util/clock.ts";
import type { RedisAdapter } from "../clients/adapter.ts";

const repliedAt = new WeakMap<RedisAdapter, number>();

/** Records a reply that leads to another command. */
export function noteProgress(redis: RedisAdapter): void {
  repliedAt.set(redis, systemClock.now());
}

/** Returns when the last such reply arrived, by the system's monotonic clock. */
export function lastProgress(redis: RedisAdapter): number | undefined {
  return repliedAt.get(redis);
}
