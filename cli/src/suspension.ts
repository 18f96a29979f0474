/**
 * Handles Ctrl-Z and `kill -TSTP`: stops the command first, and then this program. If
 * only this program stopped, the lock would expire while the command runs.
 */

import type { DistributedLock } from "@dreamer/utils/lock";

import type { Command } from "./command.ts";
import { ignoredSignals } from "./inherited.ts";
import process from "./process.ts";
import { hasTerminal, windows } from "./processes.ts";

/** How soon to check a lock of uncertain state again. */
export const UNCERTAIN_MS = 25;

/** What stops a job in the background that uses the terminal. */
const OF_THE_BACKGROUND = ["SIGTTIN", "SIGTTOU"] as const;

/** The signals that would stop this program. */
function stoppingSignals(): NodeJS.Signals[] {
  if (windows) return [];
  const all = ["SIGTSTP", ...hasTerminal() ? OF_THE_BACKGROUND : []] as const;
  return all.filter((signal) => !ignoredSignals.has(signal));
}

/** Handles these signals until `end()`. */
export class Suspension {
  readonly #lock: DistributedLock;
  readonly #onLost: "stop" | "ignore";
  readonly #listener = () => this.#suspend();
  readonly #signals = stoppingSignals();
  #command: Command | undefined;
  #isWanted = false;
  #isUnderWay = false;

  constructor(lock: DistributedLock, onLost: "stop" | "ignore") {
    this.#lock = lock;
    this.#onLost = onLost;
    for (const signal of this.#signals) process.on(signal, this.#listener);
  }

  /** Called when the command runs. Handles a signal that came during its start. */
  begin(command: Command): void {
    this.#command = command;
    if (this.#isWanted) this.#suspend();
  }

  end(): void {
    for (const signal of this.#signals) process.off(signal, this.#listener);
  }

  async #suspend(): Promise<void> {
    this.#isWanted = true;
    if (this.#command === undefined || this.#isUnderWay) return;
    this.#isUnderWay = true;
    await this.#command.suspend();
    // The command must not continue before it is known whether the lock is still held.
    // And signals from before the stop are yet to come, which must not begin another.
    do await new Promise((done) => setTimeout(done, UNCERTAIN_MS)); while (
      this.#lock.remainingMs === 0 && !this.#lock.signal.aborted
    );
    // If the lock was lost, the command is being ended instead.
    if (!this.#lock.signal.aborted || this.#onLost === "ignore") {
      this.#command.resume();
    }
    this.#isUnderWay = false;
  }
}
