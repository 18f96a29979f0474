/** Acquires a lock for the APIs of libraries that count retries instead of time. */

import { connect } from "../connect.ts";
import { CallStart } from "../core/attempt/disconnects.ts";
import { type Backend, clockOf } from "../core/backend/backend.ts";
import { responseMs } from "../core/backend/timeout.ts";
import { LockNotAcquiredError } from "../core/common/errors.ts";
import { hasNoReply, isSafeToRetry } from "../core/common/retries.ts";
import type { LockOptions } from "../core/common/options.ts";
import { readKeys, readOptions } from "../core/common/settings.ts";
import { HEARTBEAT_MS } from "../core/wait/queue_entry.ts";
import type { DistributedLock } from "../distributed_lock.ts";
import { acquireWithLimits, runCall } from "../lock/acquire.ts";

/** A wait of at least this length doesn't need to wait for a slow reply to its first attempt. */
const LONG_WAIT_MS = 5_000;

/**
 * Makes one attempt, and then waits for `waitMs` in place of the retries. As in those libraries,
 * a slow first reply does not shorten the wait, and a free lock needs no permission to wait.
 *
 * @param driftFactor How far clocks may drift apart, as a fraction of the lease.
 */
export async function acquireWithRetries(
  on: Backend,
  keyOrKeys: string | readonly string[],
  options: LockOptions,
  driftFactor?: number,
): Promise<DistributedLock | null> {
  const backend = connect(on);
  const keys = readKeys("acquire a lock", keyOrKeys);
  const start = new CallStart(backend);
  const given = readOptions("acquire a lock", options, false);
  const settings = { ...given, driftFactor, start };
  const { waitMs, ttlMs } = settings;
  if (waitMs === 0) return await acquireWithLimits(backend, keys, settings);
  // A long wait abandons a possibly lost attempt early, because the queue repeats its requests.
  const limitMs = waitMs >= LONG_WAIT_MS && backend.servers === undefined
    ? HEARTBEAT_MS
    : responseMs(backend, ttlMs);
  try {
    const once = {
      ...settings,
      waitMs: 0,
      isTentative: true,
      throwOnFail: true,
    };
    return await runCall(backend, keys, once, limitMs);
  } catch (error) {
    const tookMs = clockOf(backend).now() - start.at;
    const isLost = hasNoReply(error) && tookMs >= limitMs && tookMs < waitMs;
    const shouldWait = error instanceof LockNotAcquiredError ||
      isSafeToRetry(error) || start.isCut(error) || isLost;
    if (!shouldWait) throw error;
  }
  return await acquireWithLimits(backend, keys, settings);
}
