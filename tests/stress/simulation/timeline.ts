/** The true time of one schedule, which jumps from one event to the next. */
import { setImmediate } from "node:timers";

interface Event {
  readonly at: number;
  run: (() => unknown) | undefined;
}

/** The date at which each schedule begins, in milliseconds. */
export const EPOCH = Date.UTC(2030, 0, 1);

/** The events of one schedule. Those of the same time run in the order of their making. */
export class Timeline {
  /** Milliseconds since the start. */
  now = 0;
  /** The next one last. */
  readonly #events: Event[] = [];
  readonly #print: ((line: string) => void) | undefined;

  /** @param print Takes the lines of the trace. */
  constructor(print?: (line: string) => void) {
    this.#print = print;
  }

  /** Adds a line to the trace. It is a function, as most schedules have none. */
  trace(line: () => string): void {
    this.#print?.(`${this.now.toFixed(1).padStart(9)} ${shortened(line())}`);
  }

  /**
   * Calls `run` in `ms`. Time stands still until its promise has settled.
   *
   * @returns A function that cancels it.
   */
  after(ms: number, run: () => unknown): () => void {
    const event: Event = { at: this.now + Math.max(0, ms), run };
    const index = this.#events.findLastIndex(({ at }) => at > event.at);
    this.#events.splice(index + 1, 0, event);
    return () => event.run = undefined;
  }

  /** Resolves in `ms`. */
  pause(ms: number): Promise<void> {
    return new Promise((resolve) => this.after(ms, resolve));
  }

  /** Runs the events of the next `ms`, each with all that follows from it at once. */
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

/** `text` with only the first digits of each owner and its inbox. */
export function shortened(text: string): string {
  return text.replace(/(\w{6})\w{26}@(\w{2})?\w*/g, "$1@$2");
}
