/**
 * Makes the calls of one process enter a key's queue in the order in which they were made, even if
 * the client's commands can overtake each other on the connections of a pool.
 *
 * Only one command at a time adds entries to the queue of a key. Later entries wait for its reply,
 * and are then sent together.
 */

import type { LocalQueue } from "./local_queues.ts";
import { HEARTBEAT_MS } from "./queue_entry.ts";

/** A command that adds entries to the queue of one key. */
interface EnqueueCommand {
  readonly sentAt: number;
  /** The queues that are in the command (`true`), or wait for its reply (`false`). */
  readonly queues: Map<LocalQueue, boolean>;
}

/**
 * Whether the command's connection may be dead. A queue repeats its request if the reply is overdue,
 * but only if its caller waits for that long, so the command's age counts too.
 */
function isCommandOverdue(
  command: EnqueueCommand,
  queue: LocalQueue,
  now: number,
): boolean {
  return command.queues.has(queue) || now - command.sentAt >= HEARTBEAT_MS;
}

/** Tracks the commands that add entries to the server's queues. */
export class EnqueueOrder {
  readonly #commandsByKey = new Map<string, EnqueueCommand>();
  readonly #resend: (queue: LocalQueue) => void;

  /** @param resend Makes a queue send its request with the next batch. */
  constructor(resend: (queue: LocalQueue) => void) {
    this.#resend = resend;
  }

  /** Passes `send` those of `entries` that don't have to wait for an earlier command. */
  sendOrHoldBack<T extends { readonly queue: LocalQueue }>(
    entries: readonly T[],
    now: number,
    send: (entries: readonly T[]) => Promise<void>,
  ): void {
    const newCommands = new Map<string, EnqueueCommand>();
    const overdueCommands = new Map<string, EnqueueCommand>();
    const entriesToSend = entries.filter(({ queue }) => {
      // An entry with a ticket already has its position.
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

  /** Lets the waiting entries go. If the command is overdue, its entries go again, ahead of them. */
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
