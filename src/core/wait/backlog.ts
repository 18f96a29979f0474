/** Distinguishes a command that is still queued in a busy client from one that got lost. */

/** For this long after a reply, the client counts as working through its commands. */
const RECENT_REPLY_MS = 500;

/**
 * Numbers the commands of one kind that go through one client. Resending a command that is still in
 * the client's backlog would only make the backlog longer, until renewals are late too.
 */
export class ClientBacklog {
  #sentCount = 0;
  /** For each master, the highest number that got a reply, and the time of the last reply. */
  readonly #lastReplies = new Map<
    unknown,
    { commandNumber: number; at: number }
  >();

  /** Returns the number for a command that is being sent. */
  registerCommand(): number {
    return ++this.#sentCount;
  }

  /** Records that command number `commandNumber` got its reply at `now`. */
  recordReply(commandNumber: number, now: number, master?: unknown): void {
    const highestNumber = this.#lastReplies.get(master)?.commandNumber ?? 0;
    this.#lastReplies.set(master, {
      commandNumber: Math.max(highestNumber, commandNumber),
      at: now,
    });
  }

  /** Whether command `commandNumber` is still in the backlog: only earlier commands are getting replies. */
  isCommandWaiting(
    commandNumber: number,
    now: number,
    master?: unknown,
  ): boolean {
    const lastReply = this.#lastReplies.get(master);
    return lastReply !== undefined && commandNumber > lastReply.commandNumber &&
      now - lastReply.at < RECENT_REPLY_MS;
  }
}
