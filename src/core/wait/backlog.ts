/** Distinguishes a command that is still queued in a busy client from one that got lost. */

/** For this long after a reply, the client counts as working through its commands. */
const MOVING_MS = 500;

/**
 * Numbers the commands of one kind that go through one client. Resending a command that is still in
 * the client's backlog would only make the backlog longer, until renewals are late too.
 */
export class Backlog {
  #sent = 0;
  /** For each master, the highest number that got a reply, and the time of the last reply. */
  readonly #lastReplies = new Map<unknown, { nth: number; at: number }>();

  /** Returns the number for a command that is being sent. */
  add(): number {
    return ++this.#sent;
  }

  /** Records that command number `nth` got its reply at `now`. */
  recordReply(nth: number, now: number, master?: unknown): void {
    const greatest = this.#lastReplies.get(master)?.nth ?? 0;
    this.#lastReplies.set(master, { nth: Math.max(greatest, nth), at: now });
  }

  /** Whether command `nth` is still in the backlog: only earlier commands are getting replies. */
  has(nth: number, now: number, master?: unknown): boolean {
    const last = this.#lastReplies.get(master);
    return last !== undefined && nth > last.nth && now - last.at < MOVING_MS;
  }
}
