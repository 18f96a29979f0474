/** The subcommands `run` and `once`: they acquire a lock, and run a command while holding it. */
import type { DistributedLock } from "@dreamer/utils/lock";

import { codeOf, type Command, start } from "../child/command.ts";
import { finishRelease } from "../servers/connected.ts";
import { EXIT } from "../failure.ts";
import {
  LAST_MS,
  lostEarly,
  obtain,
  type Obtained,
  quoted,
  release,
  reportUnreleased,
  type Wanted,
} from "../lock/hold.ts";
import { keep, storeAndRelease, whenReady } from "./keep.ts";
import { SPARE_MS, watchLease } from "../lock/lease_watch.ts";
import { lastPartOf, storeExitCode } from "./once.ts";
import { hearsCtrlC, type Process, programOf } from "../child/processes.ts";
import { BECAUSE, Reporter } from "../terminal/report.ts";
import { Interruption, Signals } from "../child/signals.ts";
import { handleSuspension } from "../child/suspension.ts";
import { plain } from "../terminal/text.ts";

/** The options of one call. */
export interface Errand extends Wanted {
  readonly command: readonly string[];
  readonly graceMs: number;
  readonly onLost: "stop" | "ignore";
  /** Whether the command's other processes get a signal only after the command has exited. */
  readonly isSingleChild: boolean;
  /** For `once`: whether to do that also if the command fails. */
  readonly keepFailed: boolean;
}

/** The signals that ask a command to end. */
const TO_END = ["SIGINT", "SIGQUIT", "SIGTERM", "SIGHUP"];
/** How many processes are named in a message. */
const MOST_LISTED = 5;

const OTHER_USER =
  "it runs as another user. Start lock-cli as that user: sudo lock-cli run …";

/** Acquires the lock and runs the command. Returns the exit code. */
export async function run(errand: Errand): Promise<number> {
  const reporter = new Reporter(errand);
  const signals = new Signals();
  const obtained = await obtain(errand, signals, reporter);
  if (typeof obtained === "number") return obtained;
  try {
    return await runUnder(obtained, errand, signals, reporter);
  } finally {
    await obtained.servers.waitForMinority?.();
  }
}

/** Runs the command while the lock is held. Returns the exit code. */
async function runUnder(
  { lock, servers, waitedMs, whyRefused }: Obtained,
  errand: Errand,
  signals: Signals,
  reporter: Reporter,
): Promise<number> {
  const { keys, graceMs, onLost, keepMs } = errand;
  await reporter.finish();
  if (onLost === "stop" && lock.signal.aborted) {
    return await lostEarly(lock, reporter);
  }
  const begunAt = performance.now();
  const deadlineMs = Date.now() + Math.floor(lock.remainingMs);
  // Before the start, so that no Ctrl-Z can stop this program alone.
  const suspension = handleSuspension(lock, onLost);
  let command: Command;
  try {
    if (signals.first !== undefined) throw new Interruption(signals.first);
    command = await start(
      errand.command,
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
  let wasToEnd = false;
  let isFinishing = false;
  /** With `--single-child`: the signal that only the command itself has received so far. */
  let withheld: NodeJS.Signals | undefined;
  signals.passOn((signal) => {
    const isForAll = !errand.isSingleChild || command.hasExited();
    // A request to stop must not be replaced by a later signal such as SIGUSR1.
    if (!isForAll && (TO_END.includes(signal) || !wasToEnd)) withheld = signal;
    wasToEnd ||= TO_END.includes(signal);
    // Processes that a shell has started in the background ignore Ctrl-C.
    const sent = isFinishing && signal === "SIGINT" ? "SIGTERM" : signal;
    if (command.tell(sent, isForAll) !== "denied") return;
    reporter.say(
      `cannot send ${signal} to the command: ${OTHER_USER}`,
      { event: "denied", keys, signal },
    );
  });
  let stopped: Promise<void> | undefined;
  let isTold = false;
  const sayLost = (text: string, reason: string) => {
    isTold = true;
    const cause = reason === "unreachable" ? whyRefused() : undefined;
    const refusal = cause ? `; the server refused to extend it: ${cause}` : "";
    reporter.say(
      `${quoted(keys)} ${text}${refusal}`,
      { event: "lost", keys, reason, cause },
    );
  };
  const spareMs = Math.min(SPARE_MS, errand.ttlMs / 10);
  const neededMs = onLost === "stop" ? graceMs + spareMs : 0;
  const endWatch = watchLease(lock, neededMs, (reason) => {
    const leftMs = lock.remainingMs;
    const lost = `was lost, ${BECAUSE[reason]}`;
    if (onLost === "ignore") {
      return sayLost(`${lost}; the command continues`, reason);
    }
    const what = leftMs > 0 ? "could not be renewed" : lost;
    sayLost(`${what}: stopping the command`, reason);
    // If the lease has not ended yet, the command has to end before it does.
    const givenMs = leftMs > 0
      ? Math.min(Math.max(0, leftMs - spareMs), graceMs)
      : graceMs;
    stopped = command.stop(givenMs, () =>
      reporter.say(
        `cannot stop the command, which continues without the lock: ${OTHER_USER}`,
        { event: "denied", keys, signal: "SIGKILL" },
      ));
  });
  suspension.begin(command);
  const { code, signal } = await command.exited;
  if (!wasToEnd && signal === undefined) await command.waitForSignal();
  // What a command leaves in the background is on purpose, unless a signal ended it.
  if (wasToEnd || signal !== undefined) {
    isFinishing = true;
    // After a loss, all processes have already received SIGTERM.
    if (withheld !== undefined && stopped === undefined) command.tell(withheld);
    await command.finish((left) => {
      const held = "is held until all processes of the command have exited";
      const offersCtrlC = reporter.isWatched && hearsCtrlC();
      const advice = offersCtrlC ? " (Ctrl-C terminates them)" : "";
      reporter.say(
        `${quoted(keys)} ${held}${advice}: ${listed(left)}`,
        { event: "finishing", keys, pids: left.map(({ pid }) => pid) },
      );
    });
  }
  endWatch();
  await stopped;
  suspension.end();
  command.letGo();
  const tellEnd = () =>
    reporter.mention(
      signal === undefined
        ? `the command exited with ${code}`
        : `the command was killed by ${signal}`,
      { event: "ended", keys, exitCode: code, signal },
    );
  if (stopped !== undefined) {
    tellEnd();
    // Its other keys may still be held.
    await release(lock, LAST_MS);
    return EXIT.lost;
  }
  // Who has waited for the end of the last --keep was due before. Else each run would be
  // later than the last one, until one is skipped.
  const lateMs = Math.min(waitedMs, lastPartOf(keepMs ?? 0));
  const leftToKeepMs = (keepMs ?? 0) - lateMs - (performance.now() - begunAt);
  const isDone = keepMs !== undefined && (code === 0 || errand.keepFailed);
  const isToBeKept = isDone && leftToKeepMs > 0;
  // Without it, other hosts that wait run the command again.
  const store = () =>
    whenReady(() => storeExitCode(servers.on, lock, code, leftToKeepMs));
  const loss = isToBeKept
    ? await keep(servers.on, lock, leftToKeepMs, store)
    : isDone
    ? await storeAndRelease(lock, store)
    : await release(lock);
  if (!isToBeKept) await finishRelease(servers);
  if (!isToBeKept && loss === undefined) await reportUnreleased(lock, reporter);
  if (loss !== undefined && !isTold) {
    const { reason } = loss;
    sayLost(
      reason === "unreachable" && isToBeKept
        ? "may expire before --keep is over: the server is unavailable"
        : `was lost before the command finished, ${BECAUSE[reason]}`,
      reason,
    );
  }
  tellEnd();
  const isFatal = loss !== undefined && (onLost === "stop" || isToBeKept);
  return isFatal ? EXIT.lost : code;
}

/** Processes for a message: `4711 sleep, 4712 curl`. */
function listed(all: readonly Process[]): string {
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
