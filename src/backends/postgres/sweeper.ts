/** Decides when a process sweeps the database for unused rows, and runs that sweep in the background. */

import { pause, systemClock } from "../../core/util/clock.ts";
import type { FunctionName } from "./schema.ts";

const MINUTE_MS = 60_000;
/** A process that releases nothing sweeps when it has left rows in this many different minutes. */
const MAX_MINUTES_WITHOUT_RELEASE = 10;
/** Unless they refuse a lock, these functions leave a row for a sweep, even if no release follows. */
const FUNCTIONS_LEAVING_ROWS = new Set<FunctionName>([
  "acquire",
  "acquire_all",
  "write",
]);

/** Calls the SQL function `sweep`, which removes unused rows if the server finds that due. */
type CallSweep = (argument: string) => Promise<string | null>;

/** Starts a sweep at most once a minute. */
export class Sweeper {
  readonly #callSweep: CallSweep;
  #dueAt = systemClock.now() + MINUTE_MS;
  /** The minutes in which calls have left rows, since the last release or sweep. */
  readonly #minutesWithoutRelease = new Set<number>();

  constructor(callSweep: CallSweep) {
    this.#callSweep = callSweep;
  }

  /**
   * Starts a sweep if this reply is a good moment for one. We prefer a release, because after a grant,
   * the sweep competes with the new holder for a connection. But some processes let all locks expire.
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
    // `sweep` returns the argument for its next call, or a number or null when it has finished.
    while (nextArgument?.startsWith("{")) {
      // PGlite runs in this thread, so without a pause, no timer would fire during the whole sweep.
      await pause(systemClock, 0);
      nextArgument = await this.#callSweep(nextArgument);
    }
  }
}

function isRefusal(result: unknown): boolean {
  return Object(result).granted === false;
}
