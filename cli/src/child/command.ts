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
import process from "../system/process.ts";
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
} from "../system/processes.ts";
import { toStartFailure } from "./program.ts";
import { after } from "../system/timers.ts";
import { killTree } from "./windows.ts";

/** How the command exited. If a signal killed it, `code` is 128 plus the signal's number. */
export interface ExitStatus {
  readonly code: number;
  readonly signal: NodeJS.Signals | undefined;
}

/** A running command. */
export interface Command {
  readonly exited: Promise<ExitStatus>;
  /** Whether the command itself has exited. Its other processes may still be running. */
  hasExited(): boolean;
  /** Sends a signal to all processes of the command, or only to the command itself. */
  sendSignal(signal: NodeJS.Signals, isForAll?: boolean): Delivery;
  /**
   * Waits briefly for a late signal, if the command has left processes behind. When the whole job
   * gets a signal, lock-cli may see the command exit before its own signal handler runs.
   */
  waitForSignal(): Promise<void>;
  /**
   * Resolves when all processes of the command have exited.
   *
   * @param onWait Called with the remaining processes if they take long to exit.
   */
  finish(onWait: (left: readonly Process[]) => void): Promise<void>;
  /**
   * Sends SIGTERM to all processes of the command, and SIGKILL after `graceMs`. Resolves when they
   * have exited.
   *
   * @param onDenied Called if a process can't be killed because it belongs to another user.
   */
  stop(graceMs: number, onDenied: () => void): Promise<void>;
  /**
   * Handles Ctrl-Z by suspending the command and lock-cli. Resolves when lock-cli is continued. If
   * the command ignores Ctrl-Z, both keep running.
   */
  suspend(): Promise<void>;
  /** Continues the command after `suspend()`. */
  resume(): void;
  /** Stops the watchdog, which would terminate the command if lock-cli were killed. */
  stopWatchdog(): void;
}

/** The signals that lock-cli forwards to the command, unless they were ignored at startup. */
export const SIGNALS = ([
  ...["SIGINT", "SIGQUIT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"],
] as NodeJS.Signals[]).filter((signal) => !ignoredSignals.has(signal));
/** The signals that a terminal sends to all processes of its foreground job. */
const TERMINAL_SIGNALS = ["SIGINT", "SIGQUIT", "SIGTSTP"];

/** The exit code that a shell reports for a process that `signal` has killed. */
export function codeOf(signal: string): number {
  const numbers: Record<string, number> = constants.signals;
  return EXIT.signalled + (numbers[signal] ?? 0);
}

const POLL_MS = 20;
const LONGEST_POLL_MS = 500;
/** How long after the command's exit lock-cli may still see the signal that caused it. */
const SIGNAL_MS = 100;
/** How long to wait for killed processes to exit. */
const KILLED_MS = 1_000;
/** How long to wait for a nested lock-cli to suspend itself. */
const INNER_MS = 1_000;
/** How long to wait for the remaining processes before reporting them. */
const REPORT_MS = 1_000;

/**
 * Starts the command, which inherits the streams and file descriptors of lock-cli.
 *
 * @param graceMs How long the watchdog waits between SIGTERM and SIGKILL. If it is `undefined`, no
 * watchdog is started.
 * @throws {Failure} The command doesn't exist, or can't be run.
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
  // The watchdog comes first, because lock-cli could be killed as the command starts. Until it learns
  // the pid, it finds the command by its mark. If `launch()` throws, it ends with lock-cli.
  const watchdog = graceMs === undefined || windows
    ? undefined
    : startWatchdog(mark, graceMs);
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
  // This comes before the first `await`, because lock-cli could be killed during it.
  if (pid !== 0) watchdog?.watch(pid, leadsGroup);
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

  /** Forwards a signal, except to the processes that have received it from the terminal. */
  function sendSignal(
    signal: NodeJS.Signals,
    isForAll: boolean = true,
  ): Delivery {
    // On Windows, the console has already told the command, and any signal of ours would kill it.
    if (windows) return "sent";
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
    // Windows can't ask a process to stop. Once the command has exited, its pid may be reused.
    if (windows && !hasEnded) killTree(pid);
    job.sendToAll("SIGTERM");
    // A stopped process does not handle signals.
    job.sendToFound("SIGCONT");
    await waitUntil(() => job.probe() !== "sent", until - performance.now());
    // SIGKILL is repeated, because a process may start another one just before it dies.
    await waitUntil(() => job.sendToAll("SIGKILL") !== "sent", KILLED_MS);
    if (job.probe() === "denied") onDenied();
    await ended;
  }

  return {
    exited: ended,
    hasExited: () => hasEnded,
    sendSignal,
    async waitForSignal() {
      // On a machine with hundreds of processes, a search would make a short run a third slower.
      if (!mayHaveNew(watchdog?.pid)) return;
      // Search once before the wait starts, because on a busy machine one search can outlast `SIGNAL_MS`.
      if (job.probe() === "gone") return;
      await waitUntil(() => job.probe() === "gone", SIGNAL_MS);
    },
    async finish(onWait) {
      isFinishing = true;
      // This checks twice, because a process can't be found while it is inside exec().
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
      // If the command exits instead of being suspended, there is nothing left to suspend.
      const wasFinishing = isFinishing;
      // SIGTSTP only has an effect if the command is part of a shell's job.
      if (!leadsGroup) {
        sendSignal("SIGTSTP");
        await waitUntil(() => hasEnded || isStopped(pid));
        // If we stopped a nested lock-cli before it stops itself, it would do so after `fg`.
        const inner = job.findInner().map(({ pid }) => pid);
        await waitUntil(() => inner.every(isStopped), INNER_MS);
      }
      if (hasEnded && !wasFinishing) return;
      // This also stops processes in a session of their own, on which SIGTSTP has no effect.
      job.freeze();
      process.kill(process.pid, "SIGSTOP");
    },
    resume: () => void job.sendToAll("SIGCONT"),
    stopWatchdog: () => void watchdog?.end(),
  };
}

/** Polls at growing intervals until `isOver()` returns true, for at most `limitMs`. */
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
