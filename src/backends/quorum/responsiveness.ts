/**
 * Detects that the server on which a quorum's waiters queue has become unresponsive.
 *
 * Waiters queue for a turn lock on a single server (see `turn_lock.ts`). If that server stops
 * replying, it can't notify them, although the quorum's lock may be free. They then have to move to
 * another server.
 */

import {
  type Backend,
  clockOf,
  type Hold,
} from "../../core/backend/backend.ts";
import { timeoutError } from "../../core/backend/timeout.ts";
import {
  hasNoReply,
  isRefusedLogin,
  isSafeToRetry,
} from "../../core/common/retries.ts";
import { abortReasonOf, onAbort, type Signal } from "../../core/util/aborts.ts";
import { setReplyTimer } from "../../core/util/clock.ts";
import { memoizePerObject } from "../../core/util/per_object.ts";
import { recordServerReply, remainingReplyTimeMs } from "./quorum.ts";

/** How often to check that a server still replies, while callers are waiting in its queues. */
const POLL_INTERVAL_MS = 1_000;
/** For this long after a server was unresponsive, waiters try to queue on other servers first. */
const AVOIDED_MS = 10_000;

/** When each server was last found unresponsive, by its clock. */
const unresponsiveAt = new WeakMap<Backend, number>();

/** Whether `server` was unresponsive recently. */
export function wasRecentlyUnresponsive(server: Backend): boolean {
  const passedMs = clockOf(server).now() -
    (unresponsiveAt.get(server) ?? -Infinity);
  return passedMs < AVOIDED_MS;
}

/**
 * Returns `servers` in the order in which a waiter should try to queue on them. Those that were
 * recently unresponsive come last.
 */
export function sortUnresponsiveLast(
  servers: readonly Backend[],
): readonly Backend[] {
  const responsive = servers.filter((server) =>
    !wasRecentlyUnresponsive(server)
  );
  return [...responsive, ...servers.filter((it) => !responsive.includes(it))];
}

/** Records that `server` is unresponsive, so that waiters try other servers first for a while. */
export function markUnresponsive(server: Backend): void {
  unresponsiveAt.set(server, clockOf(server).now());
}

/** Whether `error` shows that its server is unresponsive, is not ready, or refuses the login. */
export function isServerUnavailable(error: unknown): boolean {
  // `error` isn't always a backend's error. It can also be the reason of an aborted signal.
  return hasNoReply(error) || isSafeToRetry(error) || isRefusedLogin(error);
}

/**
 * Settles like `request`, but rejects if `server` doesn't reply within `limitMs`. A request can
 * take two round trips, and the limit applies to each. If the server turns out to be unavailable,
 * it is also marked as unresponsive.
 */
export async function markAndRejectIfUnresponsive<T>(
  server: Backend,
  key: string,
  limitMs: number,
  request: Promise<T>,
): Promise<T> {
  const clock = clockOf(server);
  // A backlog of requests like this one, for turn locks, delays the server's replies to the
  // quorum's own requests. Record the reply, so that the quorum sees that the server is only busy,
  // and gives it more time.
  request.then(() => recordServerReply(server), () => {});
  let cancelTimer = () => {};
  const timeout = new Promise<never>((_, reject) => {
    const rejectWithTimeout = () =>
      reject(timeoutError(server, "wait for", key, limitMs));
    cancelTimer = setReplyTimer(clock, () => {
      // Extend the limit only once. Otherwise a slow server's replies to earlier requests would
      // extend it forever.
      const leftMs = remainingReplyTimeMs(server, limitMs);
      if (leftMs > 0) {
        cancelTimer = setReplyTimer(clock, rejectWithTimeout, leftMs);
      } else rejectWithTimeout();
    }, limitMs);
  });
  try {
    return await Promise.race([request, timeout]);
  } catch (error) {
    if (isServerUnavailable(error)) markUnresponsive(server);
    throw error;
  } finally {
    cancelTimer();
  }
}

/** A caller that is waiting in a server's queue. */
interface Waiter {
  /** The key and owner that we ask the server about, to see whether it still replies. */
  readonly hold: Hold;
  readonly limitMs: number;
  readonly onTimeout: () => void;
}

/**
 * Returns a function that adds a waiter to those that depend on `server`. That function returns
 * another one, which removes the waiter again. As long as there are waiters, we regularly send the
 * server one request on behalf of all of them, and call each waiter's `onTimeout` if the server is
 * unavailable.
 */
const serverWatcherOf = memoizePerObject((server: Backend) => {
  const waiters = new Set<Waiter>();
  let cancelTimer = () => {};
  const scheduleNextPoll = () => {
    cancelTimer();
    cancelTimer = clockOf(server).setTimer(
      () => void abortWaitersIfPingFails(),
      POLL_INTERVAL_MS,
    );
  };
  const abortWaitersIfPingFails = async () => {
    const [first] = waiters;
    const { hold, limitMs } = first!;
    try {
      await markAndRejectIfUnresponsive(
        server,
        hold.key,
        limitMs,
        server.inquire(hold),
      );
    } catch (error) {
      if (isServerUnavailable(error)) {
        markUnresponsive(server);
        for (const { onTimeout } of [...waiters]) onTimeout();
      }
    }
    if (waiters.size > 0) scheduleNextPoll();
  };
  return (waiter: Waiter) => {
    if (waiters.add(waiter).size === 1) scheduleNextPoll();
    return () => {
      waiters.delete(waiter);
      if (waiters.size === 0) cancelTimer();
    };
  };
});

/**
 * Calls `wait` with a signal that aborts when the caller's `signal` does, or when `server` fails to
 * reply to a regular check within `limitMs`.
 *
 * @param hold The turn lock that the caller is waiting for.
 */
export async function withAbortIfUnresponsive<T>(
  server: Backend,
  hold: Hold,
  limitMs: number,
  signal: Signal | undefined,
  wait: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const controller = new AbortController();
  const stopForwardingAbort = signal &&
    onAbort(signal, () => controller.abort(abortReasonOf(signal)));
  const onTimeout = () =>
    controller.abort(timeoutError(server, "wait for", hold.key, limitMs));
  const waiter = { hold, limitMs, onTimeout };
  // A backend that runs inside this process always replies, so it needn't be watched.
  const stopWatching = server.isLocal
    ? undefined
    : serverWatcherOf(server)(waiter);
  try {
    return await wait(controller.signal);
  } finally {
    stopWatching?.();
    stopForwardingAbort?.();
  }
}
