/** Sends background commands to one server, a few at a time. */

import { systemClock, within } from "../../core/common/clock.ts";

/** How many may be under way. Renewals must get in between, and a client may have a limit. */
const MOST = 16;
/** After how long one makes room for the next, as it may be the only one that fails. */
const SILENT_MS = 1_000;

/** What is due at one server, in its order. */
export class Paced<T> {
  readonly #send: (item: T) => Promise<void>;
  readonly #due = new Set<T>();
  readonly #onDone: (() => void)[] = [];
  #underWay = 0;

  constructor(send: (item: T) => Promise<void>) {
    this.#send = send;
  }

  /** Sends `item` when there is room. One that waits for that already keeps its place. */
  add(item: T): void {
    this.#due.add(item);
    if (this.#underWay < MOST) void this.#work();
  }

  /** Drops all that are not sent yet. */
  clear(): void {
    this.#due.clear();
  }

  /** Resolves when all are sent, and have made room. */
  done(): Promise<void> {
    if (this.#underWay === 0) return Promise.resolve();
    return new Promise((resolve) => this.#onDone.push(resolve));
  }

  async #work(): Promise<void> {
    this.#underWay++;
    for (const item of this.#due) {
      this.#due.delete(item);
      await within(systemClock, SILENT_MS, () => this.#send(item)).catch(
        () => {},
      );
    }
    if (--this.#underWay > 0) return;
    for (const resolve of this.#onDone.splice(0)) resolve();
  }
}
