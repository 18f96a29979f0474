/**
 * Limits how many background statements a pool gets concurrently. Otherwise, if thousands of
 * waiters give up together, renewals would have to wait in the pool behind all their withdrawals.
 */

import type { Registry } from "../../core/hold/registry.ts";
import { runOrTimeOut, systemClock } from "../../core/util/clock.ts";

/**
 * How many statements may be in progress, unless `MAX_WITHOUT_LOCKS` applies. Each statement
 * withdraws a request for a lock, and the withdrawals for one key take about 1 ms each.
 */
const MAX_IN_PROGRESS = 100;
/**
 * A higher limit on statements in progress, for when this process holds no lock and so has no
 * renewals that could be delayed. It applies only if all waiting statements fit under it. Without
 * any limit, new calls could time out before they get a connection.
 */
const MAX_WITHOUT_LOCKS = 1_000;
/**
 * A statement that has had no reply for this long stops counting against the limit, because its
 * connection may be dead.
 */
const TIMEOUT_MS = 1_000;

/** Sends the background statements of one client in order. */
export class BackgroundLimiter {
  readonly #registry: Pick<Registry, "mayHoldAnyLock" | "isShuttingDown">;
  readonly #waiting: (() => void)[] = [];
  #inProgress = 0;

  constructor(registry: Pick<Registry, "mayHoldAnyLock" | "isShuttingDown">) {
    this.#registry = registry;
  }

  /** Calls `sendStatement` as soon as the limit allows, and returns its result. */
  sendWhenBelowLimit<T>(sendStatement: () => Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      const sendAndSettle = () => sendStatement().then(resolve, reject);
      const onFinished = () => {
        this.#inProgress--;
        this.#sendUpToLimit();
      };
      this.#waiting.push(() => {
        this.#inProgress++;
        runOrTimeOut(systemClock, TIMEOUT_MS, sendAndSettle).then(
          onFinished,
          onFinished,
        );
      });
      this.#sendUpToLimit();
    });
  }

  /**
   * Whether to send all waiting statements now. That requires that this process holds no lock, and
   * that the statements fit under `MAX_WITHOUT_LOCKS`. After `releaseAll()`, we ignore that limit:
   * the SQL client may be closed next, and would finish only the statements that it already has.
   */
  get #maySendAll(): boolean {
    const areAllWithinLimit =
      this.#inProgress + this.#waiting.length <= MAX_WITHOUT_LOCKS;
    return (areAllWithinLimit || this.#registry.isShuttingDown) &&
      !this.#registry.mayHoldAnyLock();
  }

  #sendUpToLimit(): void {
    const room = this.#maySendAll
      ? Infinity
      : MAX_IN_PROGRESS - this.#inProgress;
    for (const startStatement of this.#waiting.splice(0, room)) {
      startStatement();
    }
  }
}
