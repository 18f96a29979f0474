/** What can happen to a held lock, and what is to be done: for `held_lock.ts`. */

import type { Standing, Verdict } from "../backend/backend.ts";
import type { Moment } from "../util/clock.ts";
import type { LockBackendError, LossReason } from "../common/errors.ts";

/** A request that the lease be longer, or shorter. */
export interface Extension {
  /** Whether a caller waits for it; if not, it is a renewal. */
  readonly isAwaited: boolean;
  /** How long the lease is to be, in milliseconds, from when it is sent. */
  readonly ms: number;
  /** When it was sent, and as which of all requests about this lock. */
  asked: Moment | undefined;
  order: number;
  /** Whether the lease may end sooner with it than without. */
  canShorten: boolean;
  /** How long later ones wait for its answer, by the monotonic clock. */
  waitUntil: number;
}

/** A question: is it ours, and for how long? */
export interface Inquiry {
  readonly asked: Moment;
  readonly order: number;
}

/** What happened. */
export type HoldEvent =
  /** Time went by. `isShared`: other locks of the client are renewed now. */
  | { readonly type: "tick"; readonly isShared?: boolean }
  | { readonly type: "extend"; readonly extension: Extension }
  | {
    readonly type: "extended";
    readonly extension: Extension;
    readonly verdict: Verdict;
    /** What is left of the lease, where the server said so. */
    readonly leftMs?: number | undefined;
  }
  | {
    readonly type: "extension failed";
    readonly extension: Extension;
    readonly error: LockBackendError;
  }
  | {
    readonly type: "answered";
    readonly question: Inquiry;
    readonly answer: Standing;
  }
  | { readonly type: "question failed"; readonly error: LockBackendError }
  /** The server may lack the lock. If a renewal is planned, it is due at `renewAt` at the latest. */
  | { readonly type: "reconnected"; readonly renewAt: number }
  | { readonly type: "release" }
  /** It was released by force, or is over for another reason. */
  | {
    readonly type: "end";
    readonly reason: LossReason;
    readonly cause?: unknown;
  };

/** What to do. */
export type HoldEffect =
  | { readonly type: "extend"; readonly extension: Extension }
  | { readonly type: "ask"; readonly question: Inquiry }
  /** Abort the signal, and tell observers. */
  | {
    readonly type: "lose";
    readonly reason: LossReason;
    readonly cause: unknown;
    /** For how long a renewal was due and not sent. */
    readonly lateMs: number;
  }
  /** Tell observers what became of an extension. */
  | {
    readonly type: "report";
    readonly extension: Extension;
    readonly error?: LockBackendError;
  }
  /** Tell the caller who waits for it: without an error, the state says all. */
  | {
    readonly type: "settle";
    readonly extension: Extension;
    readonly error?: LockBackendError;
  };

/** An extension to `ms` that is yet to be sent. */
export function newExtension(ms: number, isAwaited: boolean): Extension {
  return {
    isAwaited,
    ms,
    asked: undefined,
    order: 0,
    canShorten: false,
    waitUntil: Infinity,
  };
}
