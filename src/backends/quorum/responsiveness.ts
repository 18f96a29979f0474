/**
 * Detects that the server on which callers wait for their turn has become unresponsive.
 *
 * The quorum's lock may be free by then, and that server can't notify them.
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
import { recordReplyTime, remainingReplyTimeMs } from "./quorum.ts";

/** How often to poll a server on which someone waits. */
const POLL_INTERVAL_MS = 1_000;
/** How long an unresponsive server stays the last choice for a turn. */
const AVOIDED_MS = 10_000;

/** When each server was last found unresponsive, by its clock. */
const unresponsiveAt = new WeakMap<Backend, number>();

/** Whether `server` was unresponsive recently. */
export function wasRecentlyUnresponsive(server: Backend): boolean {
  const passedMs = clockOf(server).now() -
    (unresponsiveAt.get(server) ?? -Infinity);
  return passedMs < AVOIDED_MS;
}

/** Returns `servers` in the order in which to try them for a turn. */
export function sortUnresponsiveLast(
  servers: readonly Backend[],
): readonly Backend[] {
  const responsive = servers.filter((server) =>
    !wasRecentlyUnresponsive(server)
  );
  return [...responsive, ...servers.filter((it) => !responsive.includes(it))];
}

/** Makes `server` the last choice for turns, for a while. */
export function markUnresponsive(server: Backend): void {
  unresponsiveAt.set(server, clockOf(server).now());
}

/** Whether `error` shows that its server is unresponsive, is not ready, or refuses the login. */
export function isServerUnavailable(error: unknown): boolean {
  // Any other kind of error is the reason of an aborted signal.
  return hasNoReply(error) || isSafeToRetry(error) || isRefusedLogin(error);
}

/**
 * Settles like `request`, but rejects if `server` doesn't reply within `limitMs`. An attempt can
 * take two replies, and the limit applies to each.
 */
export async function rejectIfUnresponsive<T>(
  server: Backend,
  key: string,
  limitMs: number,
  request: Promise<T>,
): Promise<T> {
  const clock = clockOf(server);
  // A backlog of commands for turns delays the votes of this server, too.
  request.then(() => recordReplyTime(server), () => {});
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

/** A waiter on a server. */
interface Waiter {
  /** The hold to inquire about when polling the server. */
  readonly hold: Hold;
  readonly limitMs: number;
  readonly onTimeout: () => void;
}

/**
 * Returns a function that adds a caller to a server's watch, and in turn returns a function that
 * removes the caller. While there are callers, the server is polled, with one request for all of
 * them.
 */
const serverWatcherOf = memoizePerObject((server: Backend) => {
  const waiters = new Set<Waiter>();
  let cancelTimer = () => {};
  const scheduleNextPoll = () => {
    cancelTimer();
    cancelTimer = clockOf(server).setTimer(
      () => void checkResponsiveness(),
      POLL_INTERVAL_MS,
    );
  };
  const checkResponsiveness = async () => {
    const [first] = waiters;
    const { hold, limitMs } = first!;
    try {
      await rejectIfUnresponsive(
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
 * Calls `wait` with a signal that aborts when the caller's `signal` does, or when `server` has not
 * replied for `limitMs`.
 *
 * @param hold The turn that the caller waits for.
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
  // A backend that runs inside this process always replies.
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
