/** Tells a command that only waits for its turn in a busy client from one that is lost. */

/** For how long an answer shows that the client works through its commands. */
const MOVING_MS = 500;

/**
 * Commands of one kind through one client. Sending one again that is still in the client's
 * backlog would only make that longer, until renewals are late.
 */
export class Backlog {
  #sent = 0;
  /** The greatest number that was answered, and the last time; in a Cluster, for each master. */
  readonly #answered = new Map<unknown, { nth: number; at: number }>();

  /** The number of a command that is sent now. */
  add(): number {
    return ++this.#sent;
  }

  /** The command with that number is answered `now`. */
  answer(nth: number, now: number, master?: unknown): void {
    const greatest = this.#answered.get(master)?.nth ?? 0;
    this.#answered.set(master, { nth: Math.max(greatest, nth), at: now });
  }

  /** Whether commands before it are being answered, and none behind it was. */
  has(nth: number, now: number, master?: unknown): boolean {
    const last = this.#answered.get(master);
    return last !== undefined && nth > last.nth && now - last.at < MOVING_MS;
  }
}
