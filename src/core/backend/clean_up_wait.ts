/**
 * Lets a call that gives up wait briefly for its clean-up: the background commands that release its
 * locks and remove its requests from the server's queue.
 */

import { type Backend, clockOf } from "./backend.ts";
import { type Clock, runOrTimeOut } from "../util/clock.ts";

/**
 * How long a call that gives up on one key waits, at most, until its lock or queued request has
 * been removed from the server.
 */
export const CLEAN_UP_WAIT_MS = 100;
/**
 * What each further key adds to `CLEAN_UP_WAIT_MS`. On PostgreSQL, removing each key's lock or
 * queued request needs its own statement and commit.
 */
const EXTRA_WAIT_PER_KEY_MS = 25;
/** The upper limit of `releaseWaitLimitMs()`, however many keys the call has. */
const MAX_WAIT_MS = 2_000;

/**
 * Returns how long a call that gives up on `keyCount` keys waits, at most, until its locks and
 * queued requests have been removed from the server.
 */
export function releaseWaitLimitMs(keyCount: number): number {
  const ms = CLEAN_UP_WAIT_MS + EXTRA_WAIT_PER_KEY_MS * (keyCount - 1);
  return Math.min(ms, MAX_WAIT_MS);
}

/**
 * Waits up to `limitMs` until the backend has removed the locks and requests that a call left on
 * the server. Without this wait, a program that exits or closes its client right after the call
 * might never send the commands that remove them: a closing pool drops the statements that are
 * still waiting for a connection, and node-redis sends a command only in the next turn of the event
 * loop.
 */
export async function waitBrieflyForBackgroundReleases(
  backend: Backend,
  limitMs: number = CLEAN_UP_WAIT_MS,
): Promise<void> {
  const { waitForDiscards } = backend;
  if (waitForDiscards === undefined || backend.isClosed?.()) return;
  const cleanUp = async () => await waitForDiscards.call(backend, limitMs);
  await runAndWaitBriefly(clockOf(backend), cleanUp, limitMs);
}

/**
 * Calls `cleanUp`, and waits up to `limitMs` for it to succeed or fail. The promise never rejects.
 *
 * The timer keeps the process alive. During an outage, the client may have no open socket, so the
 * process would otherwise exit before the user's call has settled.
 */
export async function runAndWaitBriefly(
  clock: Clock,
  cleanUp: () => Promise<unknown>,
  limitMs: number = CLEAN_UP_WAIT_MS,
): Promise<void> {
  await runOrTimeOut(clock, limitMs, cleanUp, "keep process alive").catch(
    () => {},
  );
}
