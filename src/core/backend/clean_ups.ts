/** Waits briefly for the clean-up of requests that a call no longer needs. */

import { type Backend, clockOf } from "./backend.ts";
import { type Clock, within } from "../util/clock.ts";

/** The longest time that the clean-up can delay a caller that gives up. */
export const CLEAN_UP_WAIT_MS = 100;

/**
 * Waits up to 100 ms until the backend has removed what a call left on the server. The
 * process may exit right after the call, and node-redis only sends a command in the next turn of
 * the event loop.
 */
export async function awaitCleanUps(backend: Backend): Promise<void> {
  const { discarded } = backend;
  if (discarded === undefined || backend.isClosed?.()) return;
  await waitForCleanUp(clockOf(backend), async () => {
    await discarded.call(backend, CLEAN_UP_WAIT_MS);
  });
}

/**
 * Waits up to `limitMs` for `cleanUp` to succeed or fail. The timer keeps the process alive,
 * because during an outage the client may have no socket that does, and the call would never
 * settle.
 */
export async function waitForCleanUp(
  clock: Clock,
  cleanUp: () => Promise<unknown>,
  limitMs: number = CLEAN_UP_WAIT_MS,
): Promise<void> {
  await within(clock, limitMs, cleanUp, true).catch(() => {});
}
