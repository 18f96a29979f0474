/**
 * Starts the command, forwards signals to it, and terminates it when the lock is lost.
 *
 * Without a terminal, the command gets its own process group. With a terminal, it stays in the
 * group of the shell's job, so that it can prompt for a password and Ctrl-Z can stop it. In that
 * case the terminal sends Ctrl-C to the whole group, and lock-cli forwards the signal only to
 * processes that have left the group.
 */
import { constants } from "node:os";

import { EXIT } from "../failure.ts";
import { startWatchdog } from "./watchdog.ts";
import { ignoredSignals } from "./inherited.ts";
import { generateMark, Job, MARK } from "./job.ts";
import { launch } from "./launch.ts";
import process from "../process.ts";
import {
  type Delivery,
  hasTerminal,
  isInForeground,
  isStopped,
  ownGroup,
  type Process,
  send,
  watchForNew,
  windows,
} from "./processes.ts";
import { toStartFailure } from "./program.ts";
import { after } from "../timers.ts";

/** How the command ended: its exit code, or 128 plus the number of the signal. */
export interface ExitStatus {
  readonly code: number;
  readonly signal: NodeJS.Signals | undefined;
}

/** A running command. */
export interface Command {
  readonly exited: Promise<ExitStatus>;
  /** Whether the command itself has exited. Its other processes may still be running. */
  hasExited(): boolean;
  /** Passes a signal to all processes of the command, or only to the command itself. */
  sendSignal(signal: NodeJS.Signals, isForAll?: boolean): Delivery;
  /**
   * A signal to the whole job may be reported after the end of the command that it caused.
   * Waits a moment for that, if it matters: if the command has left processes behind.
   */
  waitForSignal(): Promise<void>;
  /**
   * Resolves when all processes of the command have ended.
   *
   * @param onWait Called with those that are left if that takes long.
   */
  finish(onWait: (left: readonly Process[]) => void): Promise<void>;
  /**
   * Ends all processes of the command: SIGTERM now, SIGKILL after `graceMs`. Resolves
   * when they have ended.
   *
   * @param onDenied Called if a process of another user can't be ended.
   */
  stop(graceMs: number, onDenied: () => void): Promise<void>;
  /**
   * Handles Ctrl-Z: stops the command and this program, and resolves when somebody has
   * continued this program. If the command ignores Ctrl-Z, both keep running.
   */
  suspend(): Promise<void>;
  /** Continues the command after `suspend()`. */
  resume(): void;
  /** Ends the guard, which would end the command if this program were killed. */
  stopWatchdog(): void;
}

/** The signals that are passed to the command, unless they were ignored at the start. */
export const SIGNALS = ([
  ...["SIGINT", "SIGQUIT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"],
] as NodeJS.Signals[]).filter((signal) => !ignoredSignals.has(signal));
/** The signals that a terminal sends to all processes of its foreground job. */
const TERMINAL_SIGNALS = ["SIGINT", "SIGQUIT", "SIGTSTP"];

/** The exit code that a shell gives for a signal. */
export function codeOf(signal: string): number {
  const numbers: Record<string, number> = constants.signals;
  return EXIT.signalled + (numbers[signal] ?? 0);
}

const POLL_MS = 20;
const LONGEST_POLL_MS = 500;
/** How much later than its effect a signal may be reported. */
const SIGNAL_MS = 100;
/** How long to wait for killed processes to end. */
const KILLED_MS = 1_000;
/** How long to wait until an inner `lock-cli` has stopped itself. */
const INNER_MS = 1_000;
/** How long to wait for the last processes before that is reported. */
const REPORT_MS = 1_000;

/**
 * Starts the command, with our own streams and descriptors.
 *
 * @param graceMs The time from SIGTERM to SIGKILL for the guard. No guard if `undefined`.
 * @throws {Failure} There is no such command, or it can't be run.
 */
export async function start(
  argv: readonly string[],
  env: Record<string, string>,
  graceMs: number | undefined,
): Promise<Command> {
  const [program] = argv;
  const isAtTerminal = hasTerminal();
  const leadsGroup = !isAtTerminal && !windows;
  const mark = generateMark();
  const mayHaveNew = watchForNew();
  const child = launch(argv, { ...env, [MARK]: mark }, leadsGroup);
  const ended = new Promise<ExitStatus>((resolve) =>
    child.on("exit", (code, signal) =>
      resolve({
        code: code ?? codeOf(signal ?? ""),
        signal: signal ?? undefined,
      }))
  );
  const spawned = new Promise<void>((resolve, reject) => {
    child.on("spawn", resolve);
    child.on("error", (error) => reject(toStartFailure(program, error)));
  });
  const pid = child.pid ?? 0;
  // Before any `await`, as this program could be killed in between.
  const watchdog = pid === 0 || graceMs === undefined || windows
    ? undefined
    : startWatchdog(pid, leadsGroup, mark, graceMs);
  try {
    await spawned;
  } catch (error) {
    watchdog?.end();
    throw error;
  }
  const job = new Job(pid, leadsGroup, mark);
  let hasEnded = false;
  void ended.then(() => hasEnded = true);
  let isFinishing = false;
  let stopping: Promise<void> | undefined;

  /** Passes a signal on, except to the processes that have received it from the terminal. */
  function sendSignal(
    signal: NodeJS.Signals,
    isForAll: boolean = true,
  ): Delivery {
    const isFromTerminal = isAtTerminal && TERMINAL_SIGNALS.includes(signal) &&
      isInForeground();
    const terminalGroup = isFromTerminal ? ownGroup() : undefined;
    if (isForAll) {
      return job.sendToAll(signal, ({ group }) => group === terminalGroup);
    }
    const signalled = job.find().filter(({ group }) => group === terminalGroup);
    if (signalled.some((one) => one.pid === pid)) return "sent";
    return send(pid, signal);
  }

  async function stop(graceMs: number, onDenied: () => void): Promise<void> {
    const until = performance.now() + graceMs;
    job.sendToAll("SIGTERM");
    // A stopped process does not handle signals.
    job.sendToFound("SIGCONT");
    await waitUntil(() => job.probe() !== "sent", until - performance.now());
    // Repeated, as a process may start another one before it ends.
    await waitUntil(() => job.sendToAll("SIGKILL") !== "sent", KILLED_MS);
    if (job.probe() === "denied") onDenied();
    await ended;
  }

  return {
    exited: ended,
    hasExited: () => hasEnded,
    sendSignal,
    async waitForSignal() {
      // Among hundreds of processes, a search would add a third to a short run.
      if (!mayHaveNew(watchdog?.pid)) return;
      // The first search blocks, and on a busy machine it would use up the whole wait.
      if (job.probe() === "gone") return;
      await waitUntil(() => job.probe() === "gone", SIGNAL_MS);
    },
    async finish(onWait) {
      isFinishing = true;
      // Twice, as a process that is just being replaced by exec() can't be found.
      const isFinished = () => job.probe() === "gone" && job.probe() === "gone";
      if (isFinished()) return;
      watchdog?.forgetCommand();
      await waitUntil(isFinished, REPORT_MS);
      const left = job.find();
      if (left.length > 0) onWait(left);
      await waitUntil(isFinished);
    },
    stop: (graceMs, onDenied) => stopping ??= stop(graceMs, onDenied),
    async suspend() {
      // If the command ends only now, there is nothing left to stop.
      const wasFinishing = isFinishing;
      // Without a job of a shell, nobody handles SIGTSTP.
      if (!leadsGroup) {
        sendSignal("SIGTSTP");
        await waitUntil(() => hasEnded || isStopped(pid));
        // If we stopped one first, it would stop itself after `fg`.
        const inner = job.findInner().map(({ pid }) => pid);
        await waitUntil(() => inner.every(isStopped), INNER_MS);
      }
      if (hasEnded && !wasFinishing) return;
      // Also those in a session of their own, which SIGTSTP does not stop.
      job.freeze();
      process.kill(process.pid, "SIGSTOP");
    },
    resume: () => void job.sendToAll("SIGCONT"),
    stopWatchdog: () => void watchdog?.end(),
  };
}

/** Polls until `isOver`, for `limitMs` at most. First often, and later less so. */
async function waitUntil(
  isOver: () => boolean,
  limitMs = Infinity,
): Promise<void> {
  const until = performance.now() + limitMs;
  for (let ms = POLL_MS; !isOver(); ms = Math.min(ms * 1.1, LONGEST_POLL_MS)) {
    const leftMs = until - performance.now();
    if (leftMs <= 0) return;
    await after(Math.min(ms, leftMs));
  }
}
