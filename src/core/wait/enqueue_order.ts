/**
 * Makes the calls of one process enter the server's queue for a key in the order in which they were
 * made. Without this, their commands could overtake each other on the connections of a pool.
 *
 * For each key, only one enqueue command is in progress at a time. Later queue entries are held
 * back until its reply arrives, and are then sent together.
 */

import type { LocalQueue } from "./local_queues.ts";
import { HEARTBEAT_MS } from "./queue_entry.ts";

/** A command that adds entries to the server's queue for one key. */
interface EnqueueCommand {
  readonly sentAt: number;
  /**
   * For each local queue, whether its request is in this command (`true`), or has to wait for this
   * command's reply (`false`).
   */
  readonly queues: Map<LocalQueue, boolean>;
}

/**
 * Whether the reply to `command` is overdue, which suggests that its connection is dead.
 *
 * `queue` is about to send a request. If its previous request was part of `command`, or was waiting
 * for it, then `queue` has stopped waiting for that reply and is repeating the request. But a
 * caller with a short `waitMs` gives up before it repeats anything, so we also check how old the
 * command is.
 */
function isCommandOverdue(
  command: EnqueueCommand,
  queue: LocalQueue,
  now: number,
): boolean {
  return command.queues.has(queue) || now - command.sentAt >= HEARTBEAT_MS;
}

/**
 * Tracks each key's enqueue command in progress, and the queue entries that are held back behind
 * it.
 */
export class EnqueueOrder {
  readonly #commandsByKey = new Map<string, EnqueueCommand>();
  readonly #resend: (queue: LocalQueue) => void;

  /** @param resend Makes a queue send its request with the next batch. */
  constructor(resend: (queue: LocalQueue) => void) {
    this.#resend = resend;
  }

  /**
   * Calls `send` with the entries that can be sent now. It holds back any entry whose key has an
   * earlier enqueue command in progress, and calls `resend` for that entry's queue once the command
   * has settled or is found to be overdue.
   */
  sendOrHoldBack<T extends { readonly queue: LocalQueue }>(
    entries: readonly T[],
    now: number,
    send: (entries: readonly T[]) => Promise<void>,
  ): void {
    const newCommands = new Map<string, EnqueueCommand>();
    const overdueCommands = new Map<string, EnqueueCommand>();
    const entriesToSend = entries.filter(({ queue }) => {
      // A ticket is the number that orders the server's queue. An entry that already has one can't
      // be overtaken, so it needn't wait.
      if (queue.entry?.ticket !== undefined) return true;
      const { key } = queue;
      const earlier = this.#commandsByKey.get(key);
      const command = earlier ?? newCommands.get(key) ??
        { sentAt: now, queues: new Map() };
      if (earlier === undefined) newCommands.set(key, command);
      else if (isCommandOverdue(earlier, queue, now)) {
        overdueCommands.set(key, earlier);
      }
      command.queues.set(queue, earlier === undefined);
      return earlier === undefined;
    });
    for (const [key, command] of newCommands) {
      this.#commandsByKey.set(key, command);
    }
    this.#unblockHeldBackEntries(overdueCommands, "overdue");
    if (entriesToSend.length === 0) return;
    void send(entriesToSend).then(() =>
      this.#unblockHeldBackEntries(newCommands, "settled")
    );
  }

  /**
   * Stops tracking `commands`, and calls `resend` for the queues that were waiting for their
   * replies. If the commands are overdue, it first calls `resend` for the queues whose requests
   * were in them.
   */
  #unblockHeldBackEntries(
    commands: ReadonlyMap<string, EnqueueCommand>,
    outcome: "settled" | "overdue",
  ): void {
    for (const [key, command] of commands) {
      if (this.#commandsByKey.get(key) !== command) continue;
      this.#commandsByKey.delete(key);
      for (const [queue, wasSent] of command.queues) {
        if (outcome === "overdue" || !wasSent) this.#resend(queue);
      }
    }
  }
}
