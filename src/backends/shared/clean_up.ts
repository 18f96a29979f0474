/**
 * Sends the commands that take something off a server, such as a lock whose caller has given
 * up. Each is repeated until the server confirms it, or until an expiry has done the same.
 *
 * Those that fail take turns, so a server that is away gets one at a time. When that one
 * succeeds, the server is back, and gets all.
 */

import { systemClock, whenLate, within } from "../../core/util/clock.ts";

/** The pause between two turns, at first and at most. */
const FIRST_PAUSE_MS = 10;
const LAST_PAUSE_MS = 200;
/** After how long without an answer a try has failed. If it succeeds later, that still counts. */
const SILENT_MS = 1_000;

/** One clean-up. */
interface CleanUp {
  readonly name: string;
  /** Makes one try. */
  readonly send: () => Promise<unknown>;
  /** When an expiry has done its work. */
  readonly until: number;
  /** Resolves when all its tries are answered. */
  answered: Promise<void> | undefined;
}

/** The clean-ups of one client. */
export class CleanUps {
  readonly #isClosed: () => boolean;
  /** By name. Empty except after a failure, or a call that gave up. */
  readonly #open = new Map<string, CleanUp>();
  /** Those of them that have failed, in the order of their turns. */
  readonly #failed = new Set<CleanUp>();
  readonly #onDone = new Set<() => void>();
  #isTakingTurns = false;

  /** @param isClosed Whether the client was closed. */
  constructor(isClosed: () => boolean) {
    this.#isClosed = isClosed;
  }

  /** Whether there is nothing to clean up. */
  get isEmpty(): boolean {
    return this.#open.size === 0;
  }

  /**
   * Calls `send` now, and again until it succeeds, for `forMs` at most. It replaces an
   * earlier clean-up of the same name.
   *
   * @returns Resolves when the first try has succeeded or failed.
   */
  async add(
    name: string,
    forMs: number,
    send: () => Promise<unknown>,
  ): Promise<void> {
    const earlier = this.#open.get(name);
    if (earlier !== undefined) this.#failed.delete(earlier);
    const until = systemClock.now() + forMs;
    const cleanUp = { name, send, until, answered: undefined };
    this.#open.set(name, cleanUp);
    await this.#try(cleanUp);
  }

  /**
   * Stops a clean-up. A try that is under way may be executed after a command that is sent
   * now, so the caller has to wait for the returned promise.
   */
  cancel(name: string): Promise<void> | undefined {
    const cleanUp = this.#open.get(name);
    if (cleanUp !== undefined) this.#end(cleanUp);
    return cleanUp?.answered;
  }

  /**
   * Resolves when there is nothing to clean up.
   *
   * @param limitMs Resolves after so long at the latest, and at once while the server is
   * away. Otherwise each call would be held up then, and all of them would add up here.
   */
  done(limitMs: number = Infinity): Promise<void> {
    if (this.isEmpty || limitMs < Infinity && this.#failed.size > 0) {
      return Promise.resolve();
    }
    return new Promise((resolve) => {
      const end = () => {
        cancel();
        this.#onDone.delete(end);
        resolve();
      };
      const cancel = limitMs === Infinity
        ? () => {}
        : whenLate(systemClock, end, limitMs);
      this.#onDone.add(end);
    });
  }

  /** Makes one try, and returns whether it has succeeded. If not, it waits for its turn. */
  async #try(cleanUp: CleanUp): Promise<boolean> {
    const earlier = cleanUp.answered;
    const sent = cleanUp.send().then(() => this.#end(cleanUp));
    cleanUp.answered = sent.then(() => earlier, () => earlier);
    try {
      await within(systemClock, SILENT_MS, () => sent);
      return true;
    } catch {
      this.#failed.delete(cleanUp);
      if (this.#isOpen(cleanUp)) this.#failed.add(cleanUp);
      if (!this.#isTakingTurns) void this.#takeTurns();
      return false;
    }
  }

  /** Tries one of those that have failed after the other, until none is left. */
  async #takeTurns(): Promise<void> {
    this.#isTakingTurns = true;
    let pauseMs = FIRST_PAUSE_MS;
    while (this.#failed.size > 0) {
      await new Promise<void>((go) => systemClock.setTimer(go, pauseMs));
      pauseMs = Math.min(2 * pauseMs, LAST_PAUSE_MS);
      this.#giveUpExpired();
      const [next] = this.#failed;
      if (next === undefined || !await this.#try(next)) continue;
      const all = [...this.#failed];
      this.#failed.clear();
      for (const cleanUp of all) void this.#try(cleanUp);
    }
    this.#isTakingTurns = false;
  }

  /** They stay open until their tries are answered, so that `callOff()` tells of these. */
  #giveUpExpired(): void {
    const now = this.#isClosed() ? Infinity : systemClock.now();
    for (const cleanUp of this.#failed) {
      if (now < cleanUp.until) continue;
      this.#failed.delete(cleanUp);
      void cleanUp.answered!.then(() => this.#end(cleanUp));
    }
  }

  #isOpen(cleanUp: CleanUp): boolean {
    return this.#open.get(cleanUp.name) === cleanUp;
  }

  #end(cleanUp: CleanUp): void {
    this.#failed.delete(cleanUp);
    if (this.#isOpen(cleanUp)) this.#open.delete(cleanUp.name);
    if (this.isEmpty) this.#onDone.forEach((end) => end());
  }
}
