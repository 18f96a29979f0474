/** Decides when a process sweeps the database for unused rows, and runs that sweep in the background. */

import { pause, systemClock } from "../../core/util/clock.ts";
import type { FunctionName } from "./schema.ts";

const MINUTE_MS = 60_000;
/** A process that releases nothing sweeps when it has left rows in this many different minutes. */
const UNRELEASED_MINUTES = 10;
/** Unless they refuse a lock, these functions leave a row for a sweep, even if no release follows. */
const LEAVES_ROW = new Set<FunctionName>(["acquire", "acquire_all", "write"]);

/** Calls the SQL function `sweep`, which removes unused rows if the server finds that due. */
type Step = (argument: string) => Promise<string | null>;

/** Starts a sweep at most once a minute. */
export class Sweeper {
  readonly #step: Step;
  #dueAt = systemClock.now() + MINUTE_MS;
  /** The minutes in which calls have left rows, since the last release or sweep. */
  readonly #unreleasedMinutes = new Set<number>();

  constructor(step: Step) {
    this.#step = step;
  }

  /**
   * Starts a sweep if this reply is a good moment for one. We prefer a release, because after a grant,
   * the sweep competes with the new holder for a connection. But some processes let all locks expire.
   */
  onReply(name: FunctionName, result: unknown): void {
    if (name === "release") {
      this.#startIfDue();
    } else if (LEAVES_ROW.has(name) && !isRefusal(result)) {
      const minutes = this.#unreleasedMinutes;
      minutes.add(Math.floor(systemClock.now() / MINUTE_MS));
      if (minutes.size >= UNRELEASED_MINUTES) this.#startIfDue();
    }
  }

  #startIfDue(): void {
    this.#unreleasedMinutes.clear();
    if (systemClock.now() < this.#dueAt) return;
    this.#dueAt = systemClock.now() + MINUTE_MS;
    void this.#sweep().catch(() => {});
  }

  async #sweep(): Promise<void> {
    let next = await this.#step("{}");
    // `sweep` returns the argument for its next call, or a number or null when it has finished.
    while (next?.startsWith("{")) {
      // PGlite runs in this thread, so without a pause, no timer would fire during the whole sweep.
      await pause(systemClock, 0);
      next = await this.#step(next);
    }
  }
}

function isRefusal(result: unknown): boolean {
  return Object(result).granted === false;
}
