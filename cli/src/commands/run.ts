/** The subcommands `run` and `once`: they acquire a lock, and run a command while holding it. */
import type { DistributedLock } from "@dreamer/utils/lock";

import { codeOf, type Command, start } from "../child/command.ts";
import { finishRelease } from "../servers/connected.ts";
import { EXIT } from "../failure.ts";
import {
  type Acquired,
  connectAndAcquire,
  LAST_RELEASE_MS,
  type LockRequest,
  quoted,
  release,
  reportEarlyLoss,
  reportUnreleased,
} from "../lock/hold.ts";
import { keep, retryUntilReady, storeAndRelease } from "./keep.ts";
import { SPARE_MS, watchLease } from "../lock/lease_watch.ts";
import { lastPartOf, storeExitCode } from "../lock/once.ts";
import { type Process, programOf, receivesCtrlC } from "../system/processes.ts";
import { BECAUSE, Reporter } from "../terminal/report.ts";
import { Interruption, Signals } from "../child/signals.ts";
import { handleSuspension } from "../child/suspension.ts";
import { plain } from "../terminal/text.ts";

/** The options of `run` and `once`. */
export interface RunOptions extends LockRequest {
  readonly command: readonly string[];
  readonly graceMs: number;
  readonly onLost: "stop" | "ignore";
  /** Whether the command's other processes get a signal only after the command has exited. */
  readonly isSingleChild: boolean;
  /** Whether `once` keeps the lock for `--keep` even if the command fails. */
  readonly keepFailed: boolean;
}

/** The signals that request a command to stop. */
const STOP_SIGNALS = ["SIGINT", "SIGQUIT", "SIGTERM", "SIGHUP"];
/** How many processes are named in a message. */
const MOST_LISTED = 5;

const OTHER_USER =
  "it runs as another user. Start lock-cli as that user: sudo lock-cli run …";

/** Acquires the lock and runs the command. Returns the exit code. */
export async function run(options: RunOptions): Promise<number> {
  const reporter = new Reporter(options);
  const signals = new Signals();
  const acquired = await connectAndAcquire(options, signals, reporter);
  if (typeof acquired === "number") return acquired;
  try {
    return await runUnder(acquired, options, signals, reporter);
  } finally {
    await acquired.servers.waitForMinority?.();
  }
}

/** Runs the command while the lock is held. Returns the exit code. */
async function runUnder(
  { lock, servers, waitedMs, whyRefused }: Acquired,
  options: RunOptions,
  signals: Signals,
  reporter: Reporter,
): Promise<number> {
  const { keys, graceMs, onLost, keepMs } = options;
  await reporter.finish();
  if (onLost === "stop" && lock.signal.aborted) {
    return await reportEarlyLoss(lock, reporter);
  }
  const startedAt = performance.now();
  const deadlineMs = Date.now() + Math.floor(lock.remainingMs);
  // This comes before the command starts, so that Ctrl-Z can never suspend only lock-cli.
  const suspension = handleSuspension(lock, onLost);
  let command: Command;
  try {
    if (signals.first !== undefined) throw new Interruption(signals.first);
    command = await start(
      options.command,
      environment(lock, deadlineMs),
      onLost === "stop" ? graceMs : undefined,
    );
  } catch (error) {
    suspension.end();
    const loss = await release(lock);
    await finishRelease(servers);
    if (loss === undefined) await reportUnreleased(lock, reporter);
    if (error instanceof Interruption) return codeOf(error.signal);
    throw error;
  }
  let isStopping = false;
  let isFinishing = false;
  /** With `--single-child`: the signal that only the command itself has received so far. */
  let withheld: NodeJS.Signals | undefined;
  signals.forwardTo((signal) => {
    const isForAll = !options.isSingleChild || command.hasExited();
    // A request to stop must not be replaced by a later signal such as SIGUSR1.
    if (!isForAll && (STOP_SIGNALS.includes(signal) || !isStopping)) {
      withheld = signal;
    }
    isStopping ||= STOP_SIGNALS.includes(signal);
    // Processes that a shell has started in the background ignore Ctrl-C.
    const sent = isFinishing && signal === "SIGINT" ? "SIGTERM" : signal;
    if (command.sendSignal(sent, isForAll) !== "denied") return;
    reporter.warn(
      `cannot send ${signal} to the command: ${OTHER_USER}`,
      { event: "denied", keys, signal },
    );
  });
  let stopped: Promise<void> | undefined;
  let isLossReported = false;
  const reportLoss = (text: string, reason: string) => {
    isLossReported = true;
    const cause = reason === "unreachable" ? whyRefused() : undefined;
    const refusal = cause ? `; the server refused to extend it: ${cause}` : "";
    reporter.warn(
      `${quoted(keys)} ${text}${refusal}`,
      { event: "lost", keys, reason, cause },
    );
  };
  const spareMs = Math.min(SPARE_MS, options.ttlMs / 10);
  const neededMs = onLost === "stop" ? graceMs + spareMs : 0;
  const endWatch = watchLease(lock, neededMs, (reason) => {
    const leftMs = lock.remainingMs;
    const lost = `was lost, ${BECAUSE[reason]}`;
    if (onLost === "ignore") {
      return reportLoss(`${lost}; the command continues`, reason);
    }
    const what = leftMs > 0 ? "could not be renewed" : lost;
    reportLoss(`${what}: stopping the command`, reason);
    // If the lease hasn't expired yet, the command has to exit before it does.
    const givenMs = leftMs > 0
      ? Math.min(Math.max(0, leftMs - spareMs), graceMs)
      : graceMs;
    stopped = command.stop(givenMs, () =>
      reporter.warn(
        `cannot stop the command, which continues without the lock: ${OTHER_USER}`,
        { event: "denied", keys, signal: "SIGKILL" },
      ));
  });
  suspension.attach(command);
  const { code, signal } = await command.exited;
  if (!isStopping && signal === undefined) await command.waitForSignal();
  // We assume that background processes were left on purpose, unless a signal stopped the command.
  if (isStopping || signal !== undefined) {
    isFinishing = true;
    // After a loss, all processes have already received SIGTERM.
    if (withheld !== undefined && stopped === undefined) {
      command.sendSignal(withheld);
    }
    await command.finish((left) => {
      const held = "is held until all processes of the command have exited";
      const offersCtrlC = reporter.isWatched && receivesCtrlC();
      const advice = offersCtrlC ? " (Ctrl-C terminates them)" : "";
      reporter.warn(
        `${quoted(keys)} ${held}${advice}: ${showProcesses(left)}`,
        { event: "finishing", keys, pids: left.map(({ pid }) => pid) },
      );
    });
  }
  endWatch();
  await stopped;
  suspension.end();
  command.stopWatchdog();
  const reportExit = () =>
    reporter.info(
      signal === undefined
        ? `the command exited with ${code}`
        : `the command was killed by ${signal}`,
      { event: "ended", keys, exitCode: code, signal },
    );
  if (stopped !== undefined) {
    reportExit();
    // Its other keys may still be held.
    await release(lock, LAST_RELEASE_MS);
    return EXIT.lost;
  }
  // Time spent waiting for the previous `--keep` to end counts toward this one. Otherwise each run
  // would start later than the one before, until one is skipped.
  const lateMs = Math.min(waitedMs, lastPartOf(keepMs ?? 0));
  const leftToKeepMs = (keepMs ?? 0) - lateMs - (performance.now() - startedAt);
  const isDone = keepMs !== undefined && (code === 0 || options.keepFailed);
  const isToBeKept = isDone && leftToKeepMs > 0;
  // Without the stored exit code, waiting hosts would run the command again.
  const store = () =>
    retryUntilReady(() => storeExitCode(servers.on, lock, code, leftToKeepMs));
  const loss = isToBeKept
    ? await keep(servers.on, lock, leftToKeepMs, store)
    : isDone
    ? await storeAndRelease(lock, store)
    : await release(lock);
  if (!isToBeKept) await finishRelease(servers);
  if (!isToBeKept && loss === undefined) await reportUnreleased(lock, reporter);
  if (loss !== undefined && !isLossReported) {
    const { reason } = loss;
    reportLoss(
      reason === "unreachable" && isToBeKept
        ? "may expire before --keep is over: the server is unavailable"
        : `was lost before the command finished, ${BECAUSE[reason]}`,
      reason,
    );
  }
  reportExit();
  const isFatal = loss !== undefined && (onLost === "stop" || isToBeKept);
  return isFatal ? EXIT.lost : code;
}

/** Formats processes for a message, for example `4711 sleep, 4712 curl`. */
function showProcesses(all: readonly Process[]): string {
  const names = all.slice(0, MOST_LISTED).map(({ pid }) =>
    plain(`${pid} ${programOf(pid) ?? ""}`.trim())
  );
  return [...names, ...all.length > MOST_LISTED ? ["…"] : []].join(", ");
}

/** The environment of the command. */
function environment(
  lock: DistributedLock,
  deadlineMs: number,
): Record<string, string> {
  const { key, keys, fencingToken, fencingTokens } = lock;
  return {
    LOCK_KEY: key,
    LOCK_FENCING_TOKEN: `${fencingToken}`,
    LOCK_DEADLINE_MS: `${deadlineMs}`,
    ...keys.length > 1 && {
      LOCK_FENCING_TOKENS: JSON.stringify(Object.fromEntries(fencingTokens)),
    },
  };
}
