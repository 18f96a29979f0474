/**
 * Freezes each process after its last call, as a serverless platform does. A clean-up that the library
 * has left for later then shows as a lock for nobody.
 */
import type { Machine } from "../simulation/machine.ts";
import type { Timeline } from "../simulation/timeline.ts";
import { type Fault, TIMEOUT_MS } from "./faults.ts";

/** The frozen processes of one schedule. */
export class Freezer {
  readonly #timeline: Timeline;
  /** A function for each frozen process, which lets it continue. */
  readonly #thaws: (() => void)[] = [];
  #hasRequestFailed = false;

  constructor(timeline: Timeline) {
    this.#timeline = timeline;
  }

  /** Call this when a process has finished its calls. */
  onIdle(machine: Machine): void {
    if (this.#hasRequestFailed || !machine.isRunning) return;
    this.#thaws.push(machine.freeze());
  }

  /** Call this when a fault starts. */
  onFault({ kind, ms }: Fault): void {
    if (kind.startsWith("disconnect") || kind === "crash") this.#onFailure();
    // The search may still shorten this fault, so nothing may depend on its length in advance.
    if (kind.startsWith("delay") && ms >= TIMEOUT_MS) {
      this.#timeline.after(TIMEOUT_MS, () => this.#onFailure());
    }
  }

  /** Lets every process run from now on, because a frozen one may leave its key locked. */
  #onFailure(): void {
    // serverless.md: "The same happens if it is frozen before it can clean up after a failed request."
    this.#hasRequestFailed = true;
    for (const thaw of this.#thaws.splice(0)) thaw();
  }
}
