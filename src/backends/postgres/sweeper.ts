/** Decides when this process deletes unused rows (a "sweep"), and does that in the background. */

import { pause, systemClock } from "../../core/util/clock.ts";
import type { FunctionName } from "./schema.ts";

const MINUTE_MS = 60_000;
/**
 * Makes a process that never releases its locks delete unused rows too. It counts the minutes in
 * which it has written a row, and sweeps when that count reaches this number.
 */
const MAX_MINUTES_WITHOUT_RELEASE = 10;
/**
 * Each of these SQL functions writes a row that only a sweep can delete, even if the lock is
 * released. A call that is refused the lock writes no such row.
 */
const FUNCTIONS_LEAVING_ROWS = new Set<FunctionName>([
  "acquire",
  "acquire_all",
  "write",
]);

/** Calls the SQL function `sweep` once. The server does nothing unless a sweep is due. */
type CallSweep = (argument: string) => Promise<string | null>;

/** Starts a sweep at most once a minute. */
export class Sweeper {
  readonly #callSweep: CallSweep;
  #dueAt = systemClock.now() + MINUTE_MS;
  /**
   * Each minute of the clock in which this process has written a row that a sweep has to delete.
   * The set is cleared at each release, and whenever we check whether a sweep is due.
   */
  readonly #minutesWithoutRelease = new Set<number>();

  constructor(callSweep: CallSweep) {
    this.#callSweep = callSweep;
  }

  /**
   * Takes the reply to any call, and starts a sweep if this is a good moment. We prefer the moment
   * after a release, because after a grant, the sweep would compete with the new holder for a
   * connection. But some processes let all their locks expire, so grants and writes eventually
   * start a sweep too.
   */
  recordCallAndSweepIfDue(name: FunctionName, result: unknown): void {
    if (name === "release") {
      this.#sweepInBackgroundIfDue();
    } else if (FUNCTIONS_LEAVING_ROWS.has(name) && !isRefusal(result)) {
      const minutes = this.#minutesWithoutRelease;
      minutes.add(Math.floor(systemClock.now() / MINUTE_MS));
      if (minutes.size >= MAX_MINUTES_WITHOUT_RELEASE) {
        this.#sweepInBackgroundIfDue();
      }
    }
  }

  #sweepInBackgroundIfDue(): void {
    this.#minutesWithoutRelease.clear();
    if (systemClock.now() < this.#dueAt) return;
    this.#dueAt = systemClock.now() + MINUTE_MS;
    void this.#sweepUntilFinished().catch(() => {});
  }

  async #sweepUntilFinished(): Promise<void> {
    let nextArgument = await this.#callSweep("{}");
    // The SQL function returns the argument for its next call, or a number or null when it is done.
    while (nextArgument?.startsWith("{")) {
      // PGlite runs in this thread. Without a pause, no timer could fire until the sweep ends.
      await pause(systemClock, 0);
      nextArgument = await this.#callSweep(nextArgument);
    }
  }
}

function isRefusal(result: unknown): boolean {
  return Object(result).granted === false;
}
