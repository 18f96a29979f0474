/** Tells a command that only waits for its turn in a busy client from one that is lost. */

/** For how long an answer shows that the client works through its commands. */
const MOVING_MS = 500;

/**
 * Commands of one kind through one client. Sending one again that is still in the client's
 * backlog would only make that longer, until renewals are late.
 */
export class Backlog {
  #sent = 0;
  /** The greatest number that was answered. */
  #answered = 0;
  #answeredAt = -Infinity;

  /** The number of a command that is sent now. */
  add(): number {
    return ++this.#sent;
  }

  /** The command with that number is answered `now`. */
  answer(nth: number, now: number): void {
    this.#answered = Math.max(this.#answered, nth);
    this.#answeredAt = now;
  }

  /** Whether commands before it are being answered, and none behind it was. */
  has(nth: number, now: number): boolean {
    return nth > this.#answered && now - this.#answeredAt < MOVING_MS;
  }
}
