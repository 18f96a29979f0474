/** Waits until a client has recovered from a failure, and the library has finished cleaning up. */
import {
  acquireLock,
  type DistributedLock,
  type LockTarget,
} from "@dreamer/utils/lock";
import { resolveBackend } from "../../../src/api/connect.ts";
import { settle } from "../time/fake_clock.ts";
import { until } from "../time/until.ts";

/**
 * How many successes in a row are needed. One is not enough, because a late reply can start another
 * clean-up, and replies over HTTP or from a pool can arrive out of order.
 */
const TIMES = 5;

/**
 * Resolves once `on` can acquire and release `key` again, and has no clean-ups left. Call this
 * before closing a client whose closing the library can't detect, because the library would
 * otherwise retry its clean-ups for a long time. Other clients don't delay it, so concurrent tests
 * can use it.
 *
 * @param onError Gets each error that occurs in the meantime.
 */
export async function worksAgain(
  on: LockTarget,
  key: string,
  onError: (error: unknown) => void = () => {},
): Promise<void> {
  let inARow = 0;
  // In a pool, one connection may work while the next one fails. If a release fails, retry it
  // first, because the next attempt would find the lock taken.
  let held: DistributedLock | undefined;
  await until(
    "the client works again and has finished its clean-ups",
    async () => {
      try {
        held ??= await acquireLock(on, key, { ttl: 1 });
        const isReleased = await held.release();
        held = undefined;
        const isDone = isReleased && await isCleanedUp(on);
        inARow = isDone ? inARow + 1 : 0;
      } catch (error) {
        inARow = 0;
        onError(error);
      }
      return inARow >= TIMES;
    },
  );
}

/** Whether the client has finished all its clean-ups. It doesn't wait for them. */
function isCleanedUp(on: LockTarget): Promise<boolean> {
  return Promise.race([
    resolveBackend(on).waitForDiscards!().then(() => true),
    settle().then(() => false),
  ]);
}
