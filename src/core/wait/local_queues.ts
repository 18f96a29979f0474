/** Groups the waiting calls of this process by key, and decides which of them share a queue. */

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

/** How many queues are created, at least, between two sweeps for idle queues. */
const MIN_QUEUES_BETWEEN_SWEEPS = 64;

/** How long and in what way a call waits. */
export interface WaitOptions {
  /** How many milliseconds to wait. `Infinity` means until the call's signal aborts. */
  readonly waitMs: number;
  /** How much longer the first reply may take. Default: 4 seconds, or the lease if that is less. */
  readonly replyMs?: number | undefined;
  /** How many waiters in this process can use one grant in a row. */
  readonly localTurns: number;
  /** The label of the lock. */
  readonly label?: string | undefined;
  /** The start of the call. Default: now. */
  readonly start?: CallStartInfo | undefined;
}

/** One waiting call. */
export interface WaitingCall extends Waiter {
  readonly settings: LockSettings;
  readonly start: CallStartInfo;
  readonly waitMs: number;
  /** When the call gives up. `extra_wait.ts` can postpone this once. */
  deadline: number;
  hasExtraWait?: boolean;
  resolve(reply: HeldLock | Refusal): void;
  reject(reason: unknown): void;
  removeAbortListener: (() => void) | undefined;
}

/** The calls that share one request on the server. */
export interface LocalQueue extends LocalQueueState<WaitingCall> {
  /** Whether other calls can join this queue. */
  readonly isJoinable: boolean;
  /** Other queues for the same key that are waiting for the reply to this one's plain attempt. */
  readonly followers: LocalQueue[];
  /** Whether the queue's plain attempt is so recent that the queue needs no timer yet. */
  hasRecentAttempt: boolean;
  /** Whether the queue will send its request with the next batch. */
  isInBatch: boolean;
  /** The first refused login in the latest series of failed requests: see `password_rotation.ts`. */
  loginRefusedAt?: number | undefined;
}

/** The queues for one key. Some can be joined, and the others belong to a single caller. */
interface QueuesOfKey {
  readonly queues: LocalQueue[];
  /** An index by label, because every call may have its own. Unjoinable queues are under `null`. */
  readonly byLabel: Lookup<LocalQueue, string | undefined | null>;
}

function indexQueuesByLabel(queues: LocalQueue[]): QueuesOfKey {
  const byLabel = new Lookup(queues, (it) => it.isJoinable ? it.label : null);
  return { queues, byLabel };
}

function isRetryingRefusedLogin({ failure, waiters }: LocalQueue): boolean {
  return failure !== undefined && waiters.length > 0 && isRefusedLogin(failure);
}

/** The queues of one process at one server. */
export class LocalQueues {
  #byKey = new Map<string, QueuesOfKey>();
  #creationsUntilSweep = MIN_QUEUES_BETWEEN_SWEEPS;

  /** Returns the queues of all keys. */
  listAll(): LocalQueue[] {
    const allQueues: LocalQueue[] = [];
    // Every tick calls this method, and flatMap() is slow in V8.
    for (const { queues } of this.#byKey.values()) {
      for (const queue of queues) allQueues.push(queue);
    }
    return allQueues;
  }

  /** Returns the queues for `key`, in the order in which they were created. */
  forKey(key: string): readonly LocalQueue[] {
    return this.#byKey.get(key)?.queues ?? [];
  }

  /** Returns the queue for a caller to join. A caller that can't share a grant gets its own. */
  findOrCreate(
    key: string,
    { localTurns, settings: { fencing, permits } }: WaitingCall,
    label: string | undefined,
    now: number,
  ): LocalQueue {
    const canShare = localTurns > 0 && !fencing;
    const joinable = canShare && this.#byKey.get(key)?.byLabel.find(label);
    // A new call must learn of a wrong password immediately, which takes a request of its own.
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
   * Removes a single caller's queue after its wait has finished. It is usually the first queue of
   * its key, so the search is fast even among thousands.
   */
  removeUnlessJoinable(queue: LocalQueue): void {
    if (queue.isJoinable) return;
    const queuesOfKey = this.#byKey.get(queue.key);
    const index = queuesOfKey?.queues.indexOf(queue) ?? -1;
    if (queuesOfKey === undefined || index < 0) return;
    queuesOfKey.queues.splice(index, 1);
    queuesOfKey.byLabel.remove(queue);
  }

  /** Removes the idle queues. */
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
