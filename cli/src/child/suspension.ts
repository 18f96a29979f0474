/**
 * Handles Ctrl-Z and `kill -TSTP` by stopping the command first, and then lock-cli. If only
 * lock-cli stopped, the lock would expire while the command kept running.
 */

import type { DistributedLock } from "@dreamer/utils/lock";

import type { RunningCommand } from "./command.ts";
import { ignoredSignals } from "./inherited.ts";
import process from "../system/process.ts";
import { hasTerminal, isWindows } from "../system/processes.ts";
import { sleep } from "../system/timers.ts";

/** How often to check a lock whose state is uncertain. */
export const UNCERTAIN_POLL_MS = 25;

/**
 * The signals that suspend a job. SIGTTIN and SIGTTOU do so if it uses the terminal from the
 * background.
 */
const SUSPEND_SIGNALS = (["SIGTSTP", "SIGTTIN", "SIGTTOU"] as const)
  .filter((signal) => !isWindows && !ignoredSignals.has(signal));

/** Handles the `SUSPEND_SIGNALS` signals until `stopListening()` is called. */
export function listenForSuspension(
  lock: DistributedLock,
  onLost: "stop" | "ignore",
) {
  const isAtTerminal = hasTerminal();
  let command: RunningCommand | undefined;
  let wasRequested = false;
  let isSuspending = false;

  async function suspendThenResume(): Promise<void> {
    wasRequested = true;
    if (command === undefined || isSuspending) return;
    isSuspending = true;
    await command.suspend();
    // The command must not continue until we know whether the lock is still held. Signals
    // from before the stop may also still arrive, and must not cause another stop.
    do {
      await sleep(UNCERTAIN_POLL_MS);
    } while (lock.remainingMs === 0 && !lock.signal.aborted);
    // If the lock was lost, the command is being terminated instead.
    if (!lock.signal.aborted || onLost === "ignore") command.resume();
    isSuspending = false;
  }

  const listener = (signal: string) => {
    // Without a terminal, we ignore SIGTTIN and SIGTTOU, because nobody would continue us.
    if (signal === "SIGTSTP" || isAtTerminal) void suspendThenResume();
  };
  for (const signal of SUSPEND_SIGNALS) process.on(signal, listener);
  return {
    /** Call this once the command is running. It handles a signal that arrived in the meantime. */
    setCommand(started: RunningCommand): void {
      command = started;
      if (wasRequested) void suspendThenResume();
    },
    stopListening: () =>
      SUSPEND_SIGNALS.forEach((signal) => process.off(signal, listener)),
  };
}
