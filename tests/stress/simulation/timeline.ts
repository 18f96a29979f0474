/** The simulated clock of one schedule, which jumps from one event to the next. */
import { setImmediate } from "node:timers";

interface Event {
  readonly at: number;
  run: (() => unknown) | undefined;
}

/** The time at which each schedule starts, in milliseconds since 1970. */
export const EPOCH = Date.UTC(2030, 0, 1);

/** The events of one schedule. Simultaneous events run in the order in which they were added. */
export class Timeline {
  /** Milliseconds since the start. */
  now = 0;
  /** Sorted so that the next event is at the end. */
  readonly #events: Event[] = [];
  readonly #print: ((line: string) => void) | undefined;

  /** @param print Receives the lines of the trace. */
  constructor(print?: (line: string) => void) {
    this.#print = print;
  }

  /** Adds a line to the trace. `line` is a function, because most schedules aren't traced. */
  trace(line: () => string): void {
    this.#print?.(`${this.now.toFixed(1).padStart(9)} ${shortened(line())}`);
  }

  /**
   * Calls `run` after `ms`. Time stands still until the promise that it returns has settled.
   *
   * @returns A function that cancels the event.
   */
  after(ms: number, run: () => unknown): () => void {
    const event: Event = { at: this.now + Math.max(0, ms), run };
    const index = this.#events.findLastIndex(({ at }) => at > event.at);
    this.#events.splice(index + 1, 0, event);
    return () => event.run = undefined;
  }

  /** Resolves after `ms` of simulated time. */
  pause(ms: number): Promise<void> {
    return new Promise((resolve) => this.after(ms, resolve));
  }

  /** Runs the events of the next `ms`, and lets the microtasks of each finish before the next. */
  async advance(ms: number): Promise<void> {
    const end = this.now + ms;
    await new Promise(setImmediate);
    while (this.#events.length > 0 && this.#events.at(-1)!.at <= end) {
      const { at, run } = this.#events.pop()!;
      if (run === undefined) continue;
      this.now = at;
      await run();
      await new Promise(setImmediate);
    }
    this.now = end;
  }
}

/** Abbreviates each owner and its inbox in `text` to their first few digits. */
export function shortened(text: string): string {
  return text.replace(/(\w{6})\w{26}@(\w{2})?\w*/g, "$1@$2");
}
