/**
 * Groups the waiting calls of this process into local queues. The calls in one local queue want the
 * same key, and share one entry in the server's queue.
 */

import type { Refusal } from "../backend/backend.ts";
import { Lookup } from "../util/lookup.ts";
import { isRefusedLogin } from "../common/retries.ts";
import type { CallStartInfo } from "../common/settings.ts";
import type { LockSettings } from "../hold/grant.ts";
import type { HeldLock } from "../hold/held_lock.ts";
import {
  createQueueState,
  isQueueIdle,
  type LocalQueueState,
  type Waiter,
} from "./wait_state.ts";

/**
 * We remove idle local queues each time that this many have been created. If more than this many
 * were in use at the last sweep, we wait for that higher number instead.
 */
const MIN_QUEUES_BETWEEN_SWEEPS = 64;

/** How long and in what way a call waits. */
export interface WaitOptions {
  /** How many milliseconds to wait. `Infinity` means until the call's signal aborts. */
  readonly waitMs: number;
  /**
   * How long after `waitMs` the server's first reply may still arrive, in milliseconds. Default: 4
   * seconds, or the lease if that is less.
   */
  readonly replyMs?: number | undefined;
  /** How many waiters in this process can use one grant in a row. */
  readonly localTurns: number;
  /** The label of the lock. */
  readonly label?: string | undefined;
  /** The start of the call. Default: now. */
  readonly start?: CallStartInfo | undefined;
}

/** One call that is waiting for a lock. */
export interface WaitingCall extends Waiter {
  readonly settings: LockSettings;
  readonly start: CallStartInfo;
  readonly waitMs: number;
  /** When the call gives up. `extra_wait.ts` can postpone this once. */
  deadline: number;
  /** Whether `extra_wait.ts` has already postponed `deadline`. */
  hasExtraWait?: boolean;
  resolve(reply: HeldLock | Refusal): void;
  reject(reason: unknown): void;
  removeAbortListener: (() => void) | undefined;
}

/** The waiting calls of this process that share one entry in the server's queue. */
export interface LocalQueue extends LocalQueueState<WaitingCall> {
  /** Whether other calls can join this queue. */
  readonly isJoinable: boolean;
  /**
   * Later local queues for the same key that are waiting for the reply to this queue's attempt to
   * acquire the lock. That attempt doesn't join the server's queue, so they could overtake it if
   * they sent their requests now.
   */
  readonly followers: LocalQueue[];
  /**
   * Whether the queue has just sent a plain attempt, which doesn't join the server's queue. That
   * attempt has a short timeout of its own, so `WaitManager` needn't set its timer yet.
   */
  hasRecentAttempt: boolean;
  /** Whether the queue will send its request with the next batch. */
  isInBatch: boolean;
  /**
   * When the server first refused our login, in the current series of failed requests: see
   * `password_rotation.ts`.
   */
  loginRefusedAt?: number | undefined;
}

/** The local queues for one key. Some can be joined, and the others belong to a single caller. */
interface QueuesOfKey {
  readonly queues: LocalQueue[];
  /**
   * An index of the queues by label. It avoids a linear search, because every call may have its own
   * label. Queues that can't be joined are listed under `null`.
   */
  readonly byLabel: Lookup<LocalQueue, string | undefined | null>;
}

function indexQueuesByLabel(queues: LocalQueue[]): QueuesOfKey {
  const byLabel = new Lookup(queues, (it) => it.isJoinable ? it.label : null);
  return { queues, byLabel };
}

function isRetryingRefusedLogin({ failure, waiters }: LocalQueue): boolean {
  return failure !== undefined && waiters.length > 0 && isRefusedLogin(failure);
}

/** All local queues of this process for one server. */
export class LocalQueues {
  #byKey = new Map<string, QueuesOfKey>();
  #creationsUntilSweep = MIN_QUEUES_BETWEEN_SWEEPS;

  /** Returns the queues of all keys. */
  listAll(): LocalQueue[] {
    const allQueues: LocalQueue[] = [];
    // Avoid flatMap(), which is slow in V8, because this method runs whenever the wait timer fires.
    for (const { queues } of this.#byKey.values()) {
      for (const queue of queues) allQueues.push(queue);
    }
    return allQueues;
  }

  /** Returns the queues for `key`, in the order in which they were created. */
  forKey(key: string): readonly LocalQueue[] {
    return this.#byKey.get(key)?.queues ?? [];
  }

  /**
   * Returns the local queue that a call should join. Calls with the same key and label share a
   * queue, but a call with `fencing` or `localTurns: 0` gets its own, because it can't share a
   * grant.
   */
  findOrCreate(
    key: string,
    { localTurns, settings: { fencing, permits } }: WaitingCall,
    label: string | undefined,
    now: number,
  ): LocalQueue {
    const canShare = localTurns > 0 && !fencing;
    const joinable = canShare && this.#byKey.get(key)?.byLabel.find(label);
    // Don't join a queue whose logins are being refused, because it keeps retrying for a while. A
    // new call must fail immediately if the password is wrong, so it needs a request of its own.
    if (joinable && !isRetryingRefusedLogin(joinable)) return joinable;
    const isJoinable = canShare && !joinable;
    if (this.#creationsUntilSweep-- === 0) this.removeIdle(now);
    let queuesOfKey = this.#byKey.get(key);
    if (queuesOfKey === undefined) {
      this.#byKey.set(key, queuesOfKey = indexQueuesByLabel([]));
    }
    const queue: LocalQueue = Object.assign(
      createQueueState<WaitingCall>(key, label, fencing, permits),
      { isJoinable, followers: [], hasRecentAttempt: false, isInBatch: false },
    );
    queuesOfKey.queues.push(queue);
    queuesOfKey.byLabel.add(queue);
    return queue;
  }

  /**
   * Removes the queue of a single caller, whose wait has finished. Does nothing for a queue that
   * other calls can join. The queue is usually the first one for its key, so the search is fast
   * even among thousands.
   */
  removeUnlessJoinable(queue: LocalQueue): void {
    if (queue.isJoinable) return;
    const queuesOfKey = this.#byKey.get(queue.key);
    const index = queuesOfKey?.queues.indexOf(queue) ?? -1;
    if (queuesOfKey === undefined || index < 0) return;
    queuesOfKey.queues.splice(index, 1);
    queuesOfKey.byLabel.remove(queue);
  }

  /** Removes the queues that are no longer in use: see `isQueueIdle()`. */
  removeIdle(now: number): void {
    let count = 0;
    const previousByKey = this.#byKey;
    this.#byKey = new Map();
    for (const [key, { queues }] of previousByKey) {
      const needed = queues.filter((queue) => !isQueueIdle(queue, now));
      count += needed.length;
      if (needed.length > 0) this.#byKey.set(key, indexQueuesByLabel(needed));
    }
    this.#creationsUntilSweep = Math.max(MIN_QUEUES_BETWEEN_SWEEPS, count);
  }
}
