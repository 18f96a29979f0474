/** Waits for a moment until nothing is left of a call that got no lock. */

import { type Backend, clockOf } from "./backend.ts";
import { type Clock, within } from "../util/clock.ts";

/** For how long a caller that gives up is held up at most, in milliseconds. */
export const HOLD_UP_MS = 100;

/**
 * Resolves when nothing of a call that gave up is left on the server, after 100 ms at most.
 * Its process may end right after it, and node-redis sends a command only in the next turn
 * of the event loop.
 */
export async function awaitCleanUps(backend: Backend): Promise<void> {
  const { discarded } = backend;
  if (discarded === undefined || backend.isClosed?.()) return;
  await holdUp(clockOf(backend), async () => {
    await discarded.call(backend, HOLD_UP_MS);
  });
}

/**
 * Waits until `cleanUp` has succeeded or failed, for `limitMs` at most. The timer keeps the
 * process alive: in an outage the client may have no socket, and the call would never end.
 */
export async function holdUp(
  clock: Clock,
  cleanUp: () => Promise<unknown>,
  limitMs: number = HOLD_UP_MS,
): Promise<void> {
  await within(clock, limitMs, cleanUp, true).catch(() => {});
}
