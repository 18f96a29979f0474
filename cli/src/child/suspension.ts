/**
 * Handles Ctrl-Z and `kill -TSTP` by suspending the command first, and then lock-cli. If only
 * lock-cli were suspended, the lock would expire while the command kept running.
 */

import type { DistributedLock } from "@dreamer/utils/lock";

import type { RunningCommand } from "./command.ts";
import { ignoredSignals } from "./inherited.ts";
import process from "../system/process.ts";
import { hasTerminal, isWindows } from "../system/processes.ts";
import { sleep } from "../system/timers.ts";

/**
 * How often to check whether the server has confirmed a lock whose lease may have expired, for
 * example while the machine slept.
 */
export const UNCERTAIN_POLL_MS = 25;

/**
 * The signals that suspend a process. The terminal sends SIGTTIN or SIGTTOU when a background
 * process tries to use it.
 */
const SUSPEND_SIGNALS = (["SIGTSTP", "SIGTTIN", "SIGTTOU"] as const)
  .filter((signal) => !isWindows && !ignoredSignals.has(signal));

/** Suspends the command and lock-cli on each of `SUSPEND_SIGNALS`, until `stopListening()`. */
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
    // lock-cli has been resumed, but the command must stay suspended until we know whether the lock
    // is still held. We sleep at least once, even if we already know. A signal that was sent before
    // the suspension may still arrive, and while `isSuspending` is set, it can't suspend us again.
    do {
      await sleep(UNCERTAIN_POLL_MS);
    } while (lock.remainingMs === 0 && !lock.signal.aborted);
    // If the lock was lost, we don't resume the command, because `stopCommandOnLoss()` terminates
    // it. The exception is `--on-lost ignore`.
    if (!lock.signal.aborted || onLost === "ignore") command.resume();
    isSuspending = false;
  }

  const listener = (signal: string) => {
    // Without a terminal, we ignore SIGTTIN and SIGTTOU, because no shell would resume us.
    if (signal === "SIGTSTP" || isAtTerminal) void suspendThenResume();
  };
  for (const signal of SUSPEND_SIGNALS) process.on(signal, listener);
  return {
    /**
     * Call this once the command has started. If one of `SUSPEND_SIGNALS` has already arrived, this
     * method suspends the command and lock-cli.
     */
    handleCommandStart(started: RunningCommand): void {
      command = started;
      if (wasRequested) void suspendThenResume();
    },
    stopListening: () =>
      SUSPEND_SIGNALS.forEach((signal) => process.off(signal, listener)),
  };
}
