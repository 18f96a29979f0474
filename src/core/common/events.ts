/** The events for observers. Each change of each lock is reported once. */

import type { LockBackendError, LockLostError, LossReason } from "./errors.ts";

/** What all events have. */
export interface LockEventBase {
  /** The key of the lock. */
  readonly key: string;
  /** Its label, if it has one. Events never contain the owner, which is a secret. */
  readonly label?: string | undefined;
}

/** A lock was acquired. With `replicas`, they have not confirmed it yet. */
export interface AcquiredEvent extends LockEventBase {
  /** What happened. */
  readonly type: "acquired";
  /** Milliseconds from the call to the grant. */
  readonly tookMs: number;
  /** The fencing token, if one was asked for. */
  readonly fencingToken?: number | undefined;
}

/** The lock was taken for all of `waitMs`. */
export interface RefusedEvent extends LockEventBase {
  /** What happened. */
  readonly type: "refused";
  /** Milliseconds from the call to the refusal. */
  readonly tookMs: number;
  /** Milliseconds until the holder's lease ends, if that is known. */
  readonly retryAfterMs?: number | undefined;
  /** The position in the wait queue, from 1, of a caller with `waitMs`. */
  readonly place?: number | undefined;
}

/**
 * A caller joined the wait queue, or its position changed. The position is updated about
 * once a second. Waiters of one process with the same `label` share a position, except with
 * `localTurns: 0`, `fencing`, `permits` or `shared`.
 */
export interface WaitingEvent extends LockEventBase {
  /** What happened. */
  readonly type: "waiting";
  /** The position in the wait queue; 1 is the next. */
  readonly place: number;
  /** Milliseconds until the holder's lease ends, if that is known. */
  readonly retryAfterMs?: number | undefined;
  /** Whether this process itself holds the lock, through the same client. */
  readonly isHeldHere?: boolean | undefined;
}

/** A lease was extended, by hand or in the background. */
export interface ExtendedEvent extends LockEventBase {
  /** What happened. */
  readonly type: "extended";
  /** Milliseconds that the server took to answer. */
  readonly tookMs: number;
  /** The new lease in milliseconds. */
  readonly ttlMs: number;
}

/** An extension failed. The lock is held until its lease ends. */
export interface ExtendFailedEvent extends LockEventBase {
  /** What happened. */
  readonly type: "extend-failed";
  /** Milliseconds until it failed. */
  readonly tookMs: number;
  /** Why. */
  readonly error: LockBackendError;
}

/** A lock was lost. */
export interface LostEvent extends LockEventBase {
  /** What happened. */
  readonly type: "lost";
  /** Milliseconds for which it was held. */
  readonly heldMs: number;
  /** Why it was lost. */
  readonly reason: LossReason;
  /** The error, which is also the reason of the lock's signal. */
  readonly error: LockLostError;
}

/** A lock was released. */
export interface ReleasedEvent extends LockEventBase {
  /** What happened. */
  readonly type: "released";
  /** Milliseconds for which it was held, or since it was resumed here. */
  readonly heldMs: number;
  /** Milliseconds that the release took. */
  readonly tookMs: number;
}

/** A release failed. It is tried again in the background until the lease ends. */
export interface ReleaseFailedEvent extends LockEventBase {
  /** What happened. */
  readonly type: "release-failed";
  /** Milliseconds for which it was held. */
  readonly heldMs: number;
  /** Milliseconds until it failed. */
  readonly tookMs: number;
  /** Why. */
  readonly error: unknown;
}

/**
 * Waiters can't be notified, and poll: the client can't subscribe, is not allowed to,
 * or lost the connection for it. Reported once, until they can be notified again.
 */
export interface PushFailedEvent extends LockEventBase {
  /** What happened. */
  readonly type: "push-failed";
  /** Why. */
  readonly error: unknown;
}

/**
 * The function of `once()` failed while it made a new result in the background. Callers
 * get the old one for as long as `stale` says.
 */
export interface RefreshFailedEvent extends LockEventBase {
  /** What happened. */
  readonly type: "refresh-failed";
  /** What the function threw, or why its result could not be stored. */
  readonly error: unknown;
}

/**
 * An event for an observer. Durations are in milliseconds.
 *
 * No type is added, as programs list them all. An observer that also handles a
 * {@linkcode RefreshFailedEvent} takes `LockEvent | RefreshFailedEvent`.
 */
export type LockEvent =
  | AcquiredEvent
  | RefusedEvent
  | WaitingEvent
  | ExtendedEvent
  | ExtendFailedEvent
  | LostEvent
  | ReleasedEvent
  | ReleaseFailedEvent
  | PushFailedEvent;

/** Every event. `LockEvent` can't grow, because released programs switch over all its types. */
export type AnyEvent = LockEvent | RefreshFailedEvent;

/** Something with an observer, such as a backend. */
export interface Observed {
  /** Told of every transition of every lock made on it. */
  readonly onEvent?: ((event: LockEvent) => void) | undefined;
}

/**
 * Passes an event to the observer. Callers create the event only if there is an observer,
 * to save time.
 */
export function tell(observed: Observed, event: AnyEvent): void {
  try {
    observed.onEvent?.(event as LockEvent);
  } catch (error) {
    // The error of an observer must not harm a lock, and must not be lost. So it becomes
    // an uncaught exception, like that of an event listener.
    queueMicrotask(() => {
      throw error;
    });
  }
}
