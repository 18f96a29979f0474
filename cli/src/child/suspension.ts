/**
 * Handles Ctrl-Z and `kill -TSTP`: stops the command first, and then this program. If
 * only this program stopped, the lock would expire while the command runs.
 */

import type { DistributedLock } from "@dreamer/utils/lock";

import type { Command } from "./command.ts";
import { ignoredSignals } from "./inherited.ts";
import process from "../process.ts";
import { hasTerminal, windows } from "./processes.ts";

/** How soon to check a lock of uncertain state again. */
export const UNCERTAIN_MS = 25;

/** The last two stop a job in the background that uses the terminal. */
const STOPPING = (["SIGTSTP", "SIGTTIN", "SIGTTOU"] as const)
  .filter((signal) => !windows && !ignoredSignals.has(signal));

/** Handles these signals until `end()`. */
export class Suspension {
  readonly #lock: DistributedLock;
  readonly #onLost: "stop" | "ignore";
  readonly #isAtTerminal = hasTerminal();
  readonly #listener = (signal: string) => {
    // Without a terminal, SIGTTIN and SIGTTOU are ignored: nobody would continue us.
    if (signal === "SIGTSTP" || this.#isAtTerminal) void this.#suspend();
  };
  #command: Command | undefined;
  #isWanted = false;
  #isUnderWay = false;

  constructor(lock: DistributedLock, onLost: "stop" | "ignore") {
    this.#lock = lock;
    this.#onLost = onLost;
    for (const signal of STOPPING) process.on(signal, this.#listener);
  }

  /** Called when the command runs. Handles a signal that came during its start. */
  begin(command: Command): void {
    this.#command = command;
    if (this.#isWanted) this.#suspend();
  }

  end(): void {
    for (const signal of STOPPING) process.off(signal, this.#listener);
  }

  async #suspend(): Promise<void> {
    this.#isWanted = true;
    if (this.#command === undefined || this.#isUnderWay) return;
    this.#isUnderWay = true;
    await this.#command.suspend();
    // The command must not continue before it is known whether the lock is still held.
    // And signals from before the stop are yet to come, which must not begin another.
    do {
      await new Promise((done) => setTimeout(done, UNCERTAIN_MS));
    } while (this.#lock.remainingMs === 0 && !this.#lock.signal.aborted);
    // If the lock was lost, the command is being ended instead.
    if (!this.#lock.signal.aborted || this.#onLost === "ignore") {
      this.#command.resume();
    }
    this.#isUnderWay = false;
  }
}
