/**
 * Retries the commands that remove something from a server after a lost reply or an outage, such as
 * a lock whose caller has given up. We call such a command a clean-up.
 *
 * Each clean-up is retried until the server confirms it, or until an expiry has had the same
 * effect. Failed clean-ups are retried one at a time, so that they don't flood an unreachable
 * server. When one of them succeeds, the server is back, and all the others are sent together.
 */

import { isRefusedLogin } from "../../core/common/retries.ts";
import {
  runOrTimeOut,
  setReplyTimer,
  systemClock,
} from "../../core/util/clock.ts";

/** The first and the longest pause between two retries. */
const FIRST_PAUSE_MS = 10;
const MAX_PAUSE_MS = 200;
/**
 * The pause before the next retry if the server has refused our login. It must be short enough for
 * that retry to happen while `releaseAll()` waits for the unfinished commands.
 */
const LOGIN_PAUSE_MS = 1_000;
/**
 * How long to wait for a reply before we queue the command for a retry. If a successful reply
 * arrives after that, we stop retrying.
 */
const TIMEOUT_MS = 1_000;

/** One clean-up in progress. */
interface CleanUp {
  readonly name: string;
  /** Sends the command once. */
  readonly send: () => Promise<unknown>;
  /** When an expiry makes the clean-up unnecessary. */
  readonly until: number;
  /** Resolves when all commands that were sent so far have succeeded or failed. */
  settled: Promise<void> | undefined;
}

/** Runs the clean-ups of one client. */
export class CleanUps {
  readonly #isClosed: () => boolean;
  /**
   * The clean-ups (commands that remove something from the server) that haven't succeeded yet, by
   * name. This map is empty except after a failed command or a cancelled call.
   */
  readonly #unfinished = new Map<string, CleanUp>();
  /** The commands in `#unfinished` whose latest attempt failed, in the order of their retries. */
  readonly #failed = new Set<CleanUp>();
  readonly #onEmpty = new Set<() => void>();
  #isRetrying = false;
  /** Whether the latest failure was a refused login. */
  #isLoginRefused = false;

  /** @param isClosed Returns whether the client was closed. */
  constructor(isClosed: () => boolean) {
    this.#isClosed = isClosed;
  }

  /** Whether there is nothing to clean up. */
  get isEmpty(): boolean {
    return this.#unfinished.size === 0;
  }

  /**
   * Calls `send` now, and retries it in the background until it succeeds, for at most `forMs`. If
   * we are still retrying an earlier command with the same `name`, we stop retrying that one.
   *
   * @returns A promise that resolves when the first call has succeeded, failed or timed out.
   */
  async startWithRetries(
    name: string,
    forMs: number,
    send: () => Promise<unknown>,
  ): Promise<void> {
    const earlier = this.#unfinished.get(name);
    if (earlier !== undefined) this.#failed.delete(earlier);
    const until = systemClock.now() + forMs;
    const cleanUp = { name, send, until, settled: undefined };
    this.#unfinished.set(name, cleanUp);
    await this.#trySendOrQueueRetry(cleanUp);
  }

  /**
   * Stops retrying the command that `startWithRetries()` has started under `name`.
   *
   * @returns A promise that resolves when none of its attempts is in flight. Await it before you
   * request the same lock again, or a late attempt may remove what your request has stored.
   */
  stopRetriesAndAwaitInFlight(name: string): Promise<void> | undefined {
    const cleanUp = this.#unfinished.get(name);
    if (cleanUp !== undefined) this.#markFinished(cleanUp);
    return cleanUp?.settled;
  }

  /**
   * Resolves when there is nothing left to clean up.
   *
   * @param limitMs The longest time to wait. If there is a limit and a clean-up is already waiting
   * for a retry, this method doesn't wait at all. If it did, an outage would delay every caller,
   * and the callers would pile up here.
   */
  waitUntilEmptyOrGiveUp(limitMs: number = Infinity): Promise<void> {
    if (this.isEmpty || (limitMs < Infinity && this.#failed.size > 0)) {
      return Promise.resolve();
    }
    return new Promise((resolve) => {
      const stopWaiting = () => {
        cancelTimer();
        this.#onEmpty.delete(stopWaiting);
        resolve();
      };
      const cancelTimer = limitMs === Infinity
        ? () => {}
        : setReplyTimer(systemClock, stopWaiting, limitMs);
      this.#onEmpty.add(stopWaiting);
    });
  }

  /**
   * Calls `cleanUp.send()` once, and returns whether it succeeded within `TIMEOUT_MS`. If it
   * didn't, this method queues the command for a retry in the background.
   */
  async #trySendOrQueueRetry(cleanUp: CleanUp): Promise<boolean> {
    const earlierTries = cleanUp.settled;
    const sent = cleanUp.send().then(() => this.#markFinished(cleanUp));
    cleanUp.settled = sent.then(() => earlierTries, () => earlierTries);
    try {
      await runOrTimeOut(systemClock, TIMEOUT_MS, () => sent);
      return true;
    } catch (error) {
      this.#isLoginRefused = isRefusedLogin(error);
      this.#failed.delete(cleanUp);
      if (this.#isStillPending(cleanUp)) this.#failed.add(cleanUp);
      if (!this.#isRetrying) void this.#retryFailedUntilDone();
      return false;
    }
  }

  /**
   * Retries the commands in `#failed` until each has succeeded or is no longer needed. It sends one
   * at a time while they fail. Once one succeeds, it sends all the others together.
   */
  async #retryFailedUntilDone(): Promise<void> {
    this.#isRetrying = true;
    let pauseMs = FIRST_PAUSE_MS;
    while (this.#failed.size > 0) {
      if (this.#isLoginRefused) pauseMs = LOGIN_PAUSE_MS;
      await new Promise<void>((wake) => systemClock.setTimer(wake, pauseMs));
      pauseMs = Math.min(2 * pauseMs, MAX_PAUSE_MS);
      this.#stopRetryingExpired();
      const [next] = this.#failed;
      if (next === undefined || !await this.#trySendOrQueueRetry(next)) {
        continue;
      }
      const remaining = [...this.#failed];
      this.#failed.clear();
      for (const cleanUp of remaining) void this.#trySendOrQueueRetry(cleanUp);
    }
    this.#isRetrying = false;
  }

  /**
   * Stops retrying each command that an expiry on the server has made unnecessary, or all commands
   * if the client is closed. A command stays in `#unfinished` while one of its attempts is in
   * flight, so that `stopRetriesAndAwaitInFlight()` can still return a promise for that attempt.
   */
  #stopRetryingExpired(): void {
    const now = this.#isClosed() ? Infinity : systemClock.now();
    for (const cleanUp of this.#failed) {
      if (now < cleanUp.until) continue;
      this.#failed.delete(cleanUp);
      void cleanUp.settled!.then(() => this.#markFinished(cleanUp));
    }
  }

  #isStillPending(cleanUp: CleanUp): boolean {
    return this.#unfinished.get(cleanUp.name) === cleanUp;
  }

  #markFinished(cleanUp: CleanUp): void {
    this.#failed.delete(cleanUp);
    if (this.#isStillPending(cleanUp)) this.#unfinished.delete(cleanUp.name);
    if (this.isEmpty) this.#onEmpty.forEach((stopWaiting) => stopWaiting());
  }
}
