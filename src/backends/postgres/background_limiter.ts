/**
 * Limits how many background statements a pool gets concurrently. Otherwise, if thousands of
 * waiters give up together, renewals would have to wait in the pool behind all their withdrawals.
 */

import type { Registry } from "../../core/hold/registry.ts";
import { runOrTimeOut, systemClock } from "../../core/util/clock.ts";

/** The usual limit on statements in progress. Withdrawals for one key take about 1 ms each. */
const MAX_IN_PROGRESS = 100;
/**
 * While this process holds no lock, it has no renewals to protect, and sends up to this many
 * statements together. We still need a limit, so that new calls get a connection before they time
 * out.
 */
const MAX_WITHOUT_LOCKS = 1_000;
/** After this long without a reply, a statement stops counting: its connection may be dead. */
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
  sendWhenAllowed<T>(sendStatement: () => Promise<T>): Promise<T> {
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
   * Whether to send all waiting statements now, which we only do while no lock is held. After
   * `releaseAll()`, even `MAX_WITHOUT_LOCKS` doesn't apply, because a client that is closing
   * finishes only the statements that it has already been given.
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
