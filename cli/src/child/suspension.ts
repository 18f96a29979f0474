/**
 * Handles Ctrl-Z and `kill -TSTP` by stopping the command first, and then lock-cli. If only
 * lock-cli stopped, the lock would expire while the command kept running.
 */

import type { DistributedLock } from "@dreamer/utils/lock";

import type { Command } from "./command.ts";
import { ignoredSignals } from "./inherited.ts";
import process from "../system/process.ts";
import { hasTerminal, windows } from "../system/processes.ts";
import { after } from "../system/timers.ts";

/** How often to check a lock whose state is uncertain. */
export const UNCERTAIN_MS = 25;

/**
 * The signals that suspend a job. SIGTTIN and SIGTTOU do so if it uses the terminal from the
 * background.
 */
const STOPPING = (["SIGTSTP", "SIGTTIN", "SIGTTOU"] as const)
  .filter((signal) => !windows && !ignoredSignals.has(signal));

/** Handles the `STOPPING` signals until `end()` is called. */
export function handleSuspension(
  lock: DistributedLock,
  onLost: "stop" | "ignore",
) {
  const isAtTerminal = hasTerminal();
  let command: Command | undefined;
  let isRequested = false;
  let isSuspending = false;

  async function suspend(): Promise<void> {
    isRequested = true;
    if (command === undefined || isSuspending) return;
    isSuspending = true;
    await command.suspend();
    // The command must not continue until we know whether the lock is still held. Signals
    // from before the stop may also still arrive, and must not cause another stop.
    do {
      await after(UNCERTAIN_MS);
    } while (lock.remainingMs === 0 && !lock.signal.aborted);
    // If the lock was lost, the command is being terminated instead.
    if (!lock.signal.aborted || onLost === "ignore") command.resume();
    isSuspending = false;
  }

  const listener = (signal: string) => {
    // Without a terminal, we ignore SIGTTIN and SIGTTOU, because nobody would continue us.
    if (signal === "SIGTSTP" || isAtTerminal) void suspend();
  };
  for (const signal of STOPPING) process.on(signal, listener);
  return {
    /** Call this once the command is running. It handles a signal that arrived in the meantime. */
    attach(started: Command): void {
      command = started;
      if (isRequested) void suspend();
    },
    end: () => STOPPING.forEach((signal) => process.off(signal, listener)),
  };
}
