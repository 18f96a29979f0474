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
import { isTransient, LockBackendError } from "../../core/common/errors.ts";
import { onAbort, reasonOf, type Signal } from "../../core/util/aborts.ts";
import { whenLate } from "../../core/util/clock.ts";
import { perObject } from "../../core/util/per_object.ts";
import { leftToReplyMs, recordReply } from "./quorum.ts";

/** How often to ask a server on which somebody waits. */
const PAUSE_MS = 1_000;
/** For how long a server that was silent is asked for a turn after all others. */
const AVOIDED_MS = 10_000;

/** When each server was found silent, by its clock. */
const silentAt = new WeakMap<Backend, number>();

/** Whether `server` was silent lately. */
export function wasSilent(server: Backend): boolean {
  const passedMs = clockOf(server).now() - (silentAt.get(server) ?? -Infinity);
  return passedMs < AVOIDED_MS;
}

/** `servers` in the order in which to ask them for a turn. */
export function byPresence(servers: readonly Backend[]): readonly Backend[] {
  const present = servers.filter((server) => !wasSilent(server));
  return [...present, ...servers.filter((it) => !present.includes(it))];
}

/** Has `server` asked for turns after all others, for a while. */
export function avoid(server: Backend): void {
  silentAt.set(server, clockOf(server).now());
}

/** Takes in why `server` has failed. Returns whether it is silent, or of no use for now. */
export function noteFailure(server: Backend, error: unknown): boolean {
  // An error of another kind is the reason of a signal.
  const isSilent = error instanceof LockBackendError &&
    (error.reply === undefined || isTransient(error));
  if (isSilent) avoid(server);
  return isSilent;
}

/**
 * The result of `attempt` for `key`, or an error once `server` has not answered for
 * `limitMs`. An attempt may take two answers.
 */
export async function withReplyTimeout<T>(
  server: Backend,
  key: string,
  limitMs: number,
  attempt: Promise<T>,
): Promise<T> {
  const clock = clockOf(server);
  // A backlog of commands for turns delays the votes of this server, too.
  attempt.then(() => recordReply(server), () => {});
  let cancel = () => {};
  const silence = new Promise<never>((_, reject) => {
    const giveUp = () => reject(timeoutError(server, "wait for", key, limitMs));
    cancel = whenLate(clock, () => {
      // Only once: a server that falls behind goes on answering earlier questions.
      const leftMs = leftToReplyMs(server, limitMs);
      if (leftMs > 0) cancel = whenLate(clock, giveUp, leftMs);
      else giveUp();
    }, limitMs);
  });
  try {
    return await Promise.race([attempt, silence]);
  } catch (error) {
    noteFailure(server, error);
    throw error;
  } finally {
    cancel();
  }
}

/** A waiter on a server. */
interface Caller {
  /** What to ask the server for. */
  readonly hold: Hold;
  readonly limitMs: number;
  readonly onSilent: () => void;
}

/**
 * For each server, a function that adds a caller, and returns one that removes it. While there
 * are callers, the server is asked again and again, once for all of them.
 */
const watchOf = perObject((server: Backend) => {
  const callers = new Set<Caller>();
  let cancel = () => {};
  const lookLater = () => {
    cancel();
    cancel = clockOf(server).setTimer(() => void look(), PAUSE_MS);
  };
  const look = async () => {
    const [{ hold, limitMs }] = callers;
    try {
      await withReplyTimeout(server, hold.key, limitMs, server.inquire(hold));
    } catch (error) {
      if (noteFailure(server, error)) {
        for (const { onSilent } of [...callers]) onSilent();
      }
    }
    if (callers.size > 0) lookLater();
  };
  return (caller: Caller) => {
    if (callers.add(caller).size === 1) lookLater();
    return () => {
      callers.delete(caller);
      if (callers.size === 0) cancel();
    };
  };
});

/**
 * The result of `wait`, whose signal aborts with that of the caller, or once `server` has
 * not answered for `limitMs`.
 *
 * @param hold What the caller waits for.
 */
export async function whilePresent<T>(
  server: Backend,
  hold: Hold,
  limitMs: number,
  signal: Signal | undefined,
  wait: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const end = new AbortController();
  const ignore = signal && onAbort(signal, () => end.abort(reasonOf(signal)));
  const onSilent = () =>
    end.abort(timeoutError(server, "wait for", hold.key, limitMs));
  const caller = { hold, limitMs, onSilent };
  // One that lives in this process can't be silent.
  const remove = server.isLocal ? undefined : watchOf(server)(caller);
  try {
    return await wait(end.signal);
  } finally {
    remove?.();
    ignore?.();
  }
}
