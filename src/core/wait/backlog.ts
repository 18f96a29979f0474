/** Distinguishes a command that is still queued in a busy client from one that got lost. */

/** For this long after a reply, we assume that the client is still working through its backlog. */
const RECENT_REPLY_MS = 500;

/**
 * Numbers the commands that request a lock, so that we can tell whether a command without a reply
 * is just queued in a busy client (in its "backlog"). Resending such a command would make the
 * backlog longer, and would eventually delay the renewals of held locks too.
 */
export class ClientBacklog {
  #sentCount = 0;
  /**
   * For each master of a Cluster (or the only server), the highest command number that got a reply,
   * and the time of the last reply.
   */
  readonly #lastReplies = new Map<
    unknown,
    { commandNumber: number; at: number }
  >();

  /** Counts a command that is being sent, and returns its number. */
  registerCommand(): number {
    return ++this.#sentCount;
  }

  /** Records that a command got its reply at `now`. */
  recordReply(commandNumber: number, now: number, master?: unknown): void {
    const highestNumber = this.#lastReplies.get(master)?.commandNumber ?? 0;
    this.#lastReplies.set(master, {
      commandNumber: Math.max(highestNumber, commandNumber),
      at: now,
    });
  }

  /**
   * Whether the command is probably still in the client's backlog. We assume so if its server has
   * replied recently, but only to earlier commands.
   */
  isStillInBacklog(
    commandNumber: number,
    now: number,
    master?: unknown,
  ): boolean {
    const lastReply = this.#lastReplies.get(master);
    return lastReply !== undefined && commandNumber > lastReply.commandNumber &&
      now - lastReply.at < RECENT_REPLY_MS;
  }
}
