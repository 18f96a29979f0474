/** Retries commands that an overloaded client refuses because too many are waiting for a reply. */

import { pause, systemClock } from "../../../core/util/clock.ts";
import { type RedisAdapter, sendingBy } from "./adapter.ts";

/** The errors of Valkey GLIDE and node-redis. If it is connected, the command was not sent. */
const IS_FULL = /maximum inflight requests|The queue is full/i;

/** How long to try, and the pause between two attempts, at first and at most. */
const LIMIT_MS = 5_000;
const PAUSE_FIRST_MS = 5;
const PAUSE_LAST_MS = 100;

/** Returns an adapter whose lock commands wait until the client has room for them. */
export function withBackpressure(
  adapter: RedisAdapter,
  isAway?: () => boolean,
): RedisAdapter {
  return sendingBy(adapter, (_, send) => whenThereIsRoom(send, isAway));
}

/**
 * Calls `send` until the client has room for its command.
 *
 * @param isAway Whether the client is reconnecting. Nothing is given to it then: without room
 * for its SELECT, node-redis would send its queue to database 0, where all locks are free.
 */
export async function whenThereIsRoom<T>(
  send: () => Promise<T>,
  isAway = () => false,
): Promise<T> {
  const until = systemClock.now() + LIMIT_MS;
  for (let ms = PAUSE_FIRST_MS;; ms = Math.min(ms * 2, PAUSE_LAST_MS)) {
    const isLast = systemClock.now() > until;
    if (!isAway()) {
      try {
        return await send();
      } catch (error) {
        // After a failed login, node-redis says the same of what it has sent.
        if (!IS_FULL.test(String(error)) || isAway() || isLast) throw error;
      }
    } else if (isLast) throw new Error("The client is offline");
    // At different times, or all would find it full again.
    await pause(systemClock, ms * (1 + Math.random()));
  }
}
