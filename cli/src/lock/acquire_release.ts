/** Acquires and releases the lock of `run`, `once` or `acquire`, and reports any failure. */
import { hostname } from "node:os";

import {
  acquireLock,
  type DistributedLock,
  LockBackendError,
  type LockInfo,
  LockLostError,
  LockNotAcquiredError,
  releaseAll,
} from "@dreamer/utils/lock";

import { exitCodeForSignal } from "../child/command.ts";
import { CliError, EXIT } from "../failure.ts";
import {
  acquireUnlessAlreadyRun,
  AlreadyRunByLibraryError,
  AlreadyRunError,
} from "./once.ts";
import {
  formatHolderName,
  formatHolderWithStartTime,
  hasNoExpiry,
  LOSS_EXPLANATIONS,
  NO_EXPIRY_TEXT,
  type Reporter,
  type Verbosity,
} from "../terminal/report.ts";
import type { Address } from "../servers/addresses.ts";
import {
  finishReleasesBeforeExit,
  type Servers,
} from "../servers/connected.ts";
import { connectToServers } from "../servers/connect.ts";
import {
  describeServerError,
  unavailableError,
} from "../servers/unavailable.ts";
import { findUserName } from "../servers/user_name.ts";
import { InterruptedError, type SignalListener } from "../child/signals.ts";
import { formatDuration } from "../terminal/durations.ts";
import { escapeForTerminal } from "../terminal/escaping.ts";
import { formatKeys } from "../terminal/lists.ts";
import { waitAtMost } from "../system/timers.ts";
import { fetchFirstHeldLock, WaitProgress } from "./wait_progress.ts";

/** The lock to acquire, and its options. */
export interface LockRequest extends Verbosity {
  readonly addresses: readonly Address[];
  readonly cacert: string | undefined;
  readonly keys: readonly string[];
  /** How many holders the lock allows at the same time. The default is one. */
  readonly permits: number | undefined;
  /** Whether the lock is shared with other `--shared` holders. */
  readonly isShared: boolean;
  readonly waitMs: number;
  /**
   * Whether `once` may wait although `waitMs` is 0. If another host is still running the command,
   * it waits for about one lease, so that it can take over if that host has crashed.
   */
  readonly isStandby?: boolean | undefined;
  /**
   * The value of `--keep`: the minimum time for which `once` holds the lock. Only `once` sets it.
   */
  readonly keepMs?: number | undefined;
  readonly ttlMs: number;
  /** The holder's name, which other processes see. */
  readonly label: string;
  /** The exit code if the lock is taken. */
  readonly conflictExitCode: number;
  /** Whether the lock is renewed until it is released. */
  readonly isRenewed: boolean;
}

/** An acquired lock, with its servers and the time that we waited for it. */
export interface AcquiredLock {
  readonly lock: DistributedLock;
  readonly servers: Servers;
  readonly waitedMs: number;
  /** Returns why the server refused the last extension, or `undefined` if it didn't. */
  extensionRefusalReason(): string | undefined;
}

/** How long to wait for a release. */
const RELEASE_TIMEOUT_MS = 2_000;
/**
 * How long to wait when we look up the holder's name for a message. This exceeds a quorum's timeout
 * for one server, so that the lookup can succeed while a server is down.
 */
const LOOKUP_TIMEOUT_MS = 2_000;
/** How long to wait until the server has removed our cancelled request from the lock's queue. */
const WITHDRAW_TIMEOUT_MS = 1_000;
/** The message about an acquired lock mentions the wait only if it took at least this long. */
const MIN_REPORTED_WAIT_MS = 1_000;
export const MAX_LABEL_LENGTH = 200;
/** The most keys that the library accepts in one lock. */
export const MAX_KEYS = 20_000;

/**
 * Connects to the servers and acquires the lock. If the lock is taken or lost, another host has run
 * the job, or a signal arrives, returns the exit code instead.
 *
 * @throws {CliError} The server is unavailable, or the key of `once` never expires.
 */
export async function connectAndAcquireOrReport(
  request: LockRequest,
  signals: SignalListener,
  reporter: Reporter,
): Promise<AcquiredLock | number> {
  const progress = new WaitProgress(request, reporter);
  let extensionError: unknown;
  const connecting = connectToServers(
    request.addresses,
    request.cacert,
    (event) => {
      if (event.type === "extended") extensionError = undefined;
      if (event.type === "extend-failed") extensionError = event.error;
      progress.handleLockEvent(event);
    },
  );
  const servers = await Promise.race([connecting, signals.whenNextSignal()]);
  if (typeof servers === "string") {
    connecting.catch(() => {});
    return exitCodeForSignal(servers);
  }
  const names = servers.names.join(", ");
  reporter.debug(`using ${names}`, { event: "connected", servers: names });
  let lock: DistributedLock;
  try {
    progress.startReporting(servers);
    const { waitMs, keepMs, keys: [key] } = request;
    const acquireWithin = (
      waitMs: number,
      otherSignals: AbortSignal[] = [],
    ) => {
      const signal = AbortSignal.any([signals.abortSignal, ...otherSignals]);
      return acquireAndExtendShortLease(
        { ...request, waitMs },
        servers,
        signal,
      );
    };
    const job = { ...request, key, signal: signals.abortSignal };
    lock = keepMs === undefined
      ? await acquireWithin(waitMs)
      : await acquireUnlessAlreadyRun(
        servers.backend,
        { ...job, keepMs },
        acquireWithin,
      );
  } catch (error) {
    progress.stopReporting();
    // Handling the error may contact the server. A signal must stop the program immediately, even
    // if the server is unresponsive.
    const exitCodeOrSignal = await Promise.race([
      handleAcquireError(error, request, servers, reporter, progress.elapsedMs),
      signals.whenNextSignal(),
    ]);
    return typeof exitCodeOrSignal === "string"
      ? exitCodeForSignal(exitCodeOrSignal)
      : exitCodeOrSignal;
  }
  progress.stopReporting();
  const { keys } = request;
  const waitedMs = progress.elapsedMs;
  reporter.info(
    `acquired ${formatKeys(keys)}` +
      (waitedMs < MIN_REPORTED_WAIT_MS
        ? ""
        : ` after ${formatDuration(waitedMs)}`),
    { event: "acquired", keys, waitedMs, ...toFencingTokenFields(lock) },
  );
  const extensionRefusalReason = () =>
    extensionError instanceof LockBackendError &&
      extensionError.reply !== undefined
      ? describeServerError(extensionError)
      : undefined;
  return { lock, servers, waitedMs, extensionRefusalReason };
}

/** Acquires the lock, and extends it if less than half of `ttlMs` is left. */
async function acquireAndExtendShortLease(
  { keys, permits, isShared, ttlMs, waitMs, label, isRenewed }: LockRequest,
  { backend }: Servers,
  signal: AbortSignal,
): Promise<DistributedLock> {
  const lock = await acquireLock(backend, keys.length === 1 ? keys[0] : keys, {
    permits,
    shared: isShared,
    ttlMs,
    waitMs,
    autoExtend: isRenewed,
    fencing: true,
    localTurns: 0,
    label,
    signal,
  });
  try {
    // If we had to wait in the queue, the server may have granted the lock for less than `ttlMs`.
    // The server does that for a waiter that may have died, so that such a waiter can't block the
    // lock for long.
    if (lock.remainingMs < ttlMs / 2) await lock.extend();
  } catch (error) {
    await releaseAndFindLoss(lock, LOOKUP_TIMEOUT_MS).catch(() => {});
    throw error;
  }
  return lock;
}

/**
 * Reports why the lock wasn't acquired, and waits until we have left the lock's queue or released a
 * lock that was granted anyway. Returns the exit code. Throws if the server failed, the key of
 * `once` never expires, or `error` is of an unknown kind.
 */
async function handleAcquireError(
  error: unknown,
  request: LockRequest,
  servers: Servers,
  reporter: Reporter,
  waitedMs: number,
): Promise<number> {
  if (error instanceof InterruptedError) {
    // Our request has to leave the lock's queue before the program exits.
    await waitAtMost(WITHDRAW_TIMEOUT_MS, finishReleasesBeforeExit(servers));
    return exitCodeForSignal(error.signal);
  }
  if (error instanceof AlreadyRunByLibraryError) {
    await waitAtMost(WITHDRAW_TIMEOUT_MS, finishReleasesBeforeExit(servers));
    const { keys, waitMs, conflictExitCode } = request;
    const exitCode = waitMs > 0 ? 0 : conflictExitCode;
    reporter.info(
      `${formatKeys(keys)} has a stored result of once(); ` +
        "to run the job again, use `lock-cli forget`",
      { event: "remembered", keys, exitCode },
    );
    return exitCode;
  }
  if (error instanceof AlreadyRunError && request.waitMs > 0) {
    await waitAtMost(WITHDRAW_TIMEOUT_MS, finishReleasesBeforeExit(servers));
    const { exitCode } = error;
    const text =
      `${formatKeys(request.keys)} was run by another host, and exited ` +
      `with ${exitCode}`;
    const event = { event: "remembered", keys: request.keys, exitCode };
    if (exitCode === 0) reporter.info(text, event);
    else reporter.warn(text, event);
    return exitCode;
  }
  if (
    error instanceof LockNotAcquiredError || error instanceof AlreadyRunError
  ) {
    const info = await waitAtMost(
      LOOKUP_TIMEOUT_MS,
      fetchFirstHeldLock(request.keys, servers),
    );
    // A key without an expiry never becomes free. `once` has to fail here, or it would skip the
    // command forever without anyone noticing.
    if (request.keepMs !== undefined && info && hasNoExpiry(info)) {
      throw new CliError(
        EXIT.unavailable,
        `"${escapeForTerminal(info.key)}" ${NO_EXPIRY_TEXT}`,
      );
    }
    reportLockTaken(error, info, request, reporter, waitedMs);
    // If we waited and timed out, our request has to leave the lock's queue before we exit.
    if (request.waitMs > 0 || request.isStandby) {
      await waitAtMost(WITHDRAW_TIMEOUT_MS, finishReleasesBeforeExit(servers));
    }
    return request.conflictExitCode;
  }
  if (error instanceof LockLostError) {
    // The lock was lost between the grant and the first extension.
    const { key, reason, message } = error;
    reporter.warn(message, { event: "lost", keys: [key], reason });
    return EXIT.lost;
  }
  if (error instanceof LockBackendError) {
    const cliError = unavailableError(servers, error);
    // The server may have granted the lock although the request failed. The library would release
    // it in the background, but lock-cli exits too soon for that, so we wait for the release here.
    await releaseAll(servers.backend, { force: true });
    // If the server is unresponsive, `releaseAll()` may have failed too, and the lock then stays
    // taken until it expires. We tell the user only for `lock-cli acquire`. `run` and `once` rely
    // on renewal and use a short lease, so their lock soon expires.
    if (!request.isRenewed && error.reply === undefined) {
      cliError.message += "; the lock may have been granted: see lock-cli show";
    }
    throw cliError;
  }
  throw error;
}

/** Formats our position in the lock's queue, or the length of the queue if we didn't wait in it. */
function formatQueueSuffix(
  position: number | undefined,
  info: LockInfo | undefined,
): string {
  if (position !== undefined) return `; position in the queue: ${position}`;
  return info?.waiting ? `; ${info.waiting} waiting` : "";
}

/**
 * Reports who holds the lock. With `once` or `--quiet`, the user expects that the lock may be
 * taken, so we usually report with `reporter.info()`, which is silent by default.
 */
function reportLockTaken(
  error: LockNotAcquiredError | AlreadyRunError,
  info: LockInfo | undefined,
  { keys, keepMs, quiet }: LockRequest,
  reporter: Reporter,
  waitedMs: number,
): void {
  const { key = keys[0], label, heldMs, remainingMs } = info ?? {};
  const isOnce = keepMs !== undefined;
  const hasFinished = error instanceof AlreadyRunError;
  const reachedPosition = hasFinished ? undefined : error.place;
  const place = reachedPosition ?? positionAtEndOfQueue(info);
  const warning = isOnce && info
    ? findSkippedRunWarning(info, keepMs, hasFinished)
    : undefined;
  const text = warning ??
    `"${escapeForTerminal(key)}" is taken: held by ${
      formatHolderWithStartTime(info)
    }` +
      formatQueueSuffix(reachedPosition, info) +
      (hasNoExpiry(info) ? `; it ${NO_EXPIRY_TEXT}` : "");
  const event = {
    event: "taken",
    key,
    label,
    heldMs,
    remainingMs,
    place,
    waitedMs,
  };
  // Warn about a key without an expiry even with `--quiet`, because that key will block every later
  // run too.
  const isExpected = quiet ? !hasNoExpiry(info) : isOnce && !warning;
  if (isExpected) reporter.info(text, event);
  else reporter.warn(text, event);
}

/**
 * Returns a warning if the lock has been held for so long that `once` is probably skipping a new
 * scheduled run of its job. There is no warning if another host probably just started the same run.
 */
function findSkippedRunWarning(
  info: LockInfo,
  keepMs: number,
  hasFinished: boolean,
): string | undefined {
  const { key, heldMs = 0 } = info;
  if (heldMs <= (hasFinished ? keepMs / 2 : keepMs)) return undefined;
  const start = `skipping "${escapeForTerminal(key)}": ${
    formatHolderName(info)
  }`;
  const time = formatDuration(heldMs);
  return hasFinished
    ? `${start} ran it ${time} ago, and --keep has not expired`
    : `${start} is still running after ${time}, which is longer than --keep; ` +
      "check whether it hangs";
}

/** Returns the position that we would have had if we had joined the lock's queue. */
function positionAtEndOfQueue(info: LockInfo | undefined): number | undefined {
  return info?.waiting === undefined ? undefined : info.waiting + 1;
}

function toFencingTokenFields(
  { keys, fencingToken, fencingTokens }: DistributedLock,
) {
  return keys.length === 1
    ? { fencingToken }
    : { fencingTokens: Object.fromEntries(fencingTokens) };
}

/** Builds the default label, for example `root@web-3 pid 4711: deploy.sh`. */
export function createDefaultLabel(pid: number, program?: string): string {
  const user = findUserName();
  const label = `${user === undefined ? "" : `${user}@`}${hostname()} ` +
    `pid ${pid}${program === undefined ? "" : `: ${program}`}`;
  return label.slice(0, MAX_LABEL_LENGTH);
}

/**
 * Releases the lock, and waits for the reply for at most `limitMs`. Returns a `LockLostError` if
 * the lock was lost, or may have been. Ignores other failures of the server.
 */
export async function releaseAndFindLoss(
  lock: DistributedLock,
  limitMs: number = RELEASE_TIMEOUT_MS,
): Promise<LockLostError | undefined> {
  // If the machine has slept, the lease may have expired without our knowledge. We then count the
  // lock as lost unless the server confirms the release.
  let isUncertain = !lock.isAcquired() && !lock.signal.aborted;
  const released = lock[Symbol.asyncDispose]().then(() => isUncertain = false);
  return await waitAndCatchLoss(released, limitMs) ??
    (isUncertain ? new LockLostError(lock.key, "unreachable") : undefined);
}

/**
 * Waits for `request` for at most `limitMs`. If it rejects with a `LockLostError`, returns that
 * error. Returns `undefined` after a success, a timeout or a failure of the server.
 */
export async function waitAndCatchLoss(
  request: Promise<unknown>,
  limitMs: number = RELEASE_TIMEOUT_MS,
): Promise<LockLostError | undefined> {
  try {
    await waitAtMost(limitMs, request);
  } catch (error) {
    if (error instanceof LockLostError) return error;
    // We can ignore a failure of the server, because the lock will expire by itself.
    if (!(error instanceof LockBackendError)) throw error;
  }
  return undefined;
}

/**
 * Sends an extension if the lease may have expired, for example because the system clock was
 * changed. The extension shows whether we still hold the lock, and throws if we don't.
 */
export async function extendIfPossiblyExpired(
  lock: DistributedLock,
): Promise<void> {
  if (!lock.isAcquired() && !lock.signal.aborted) await lock.extend();
}

/**
 * How long to wait for the release of a lost lock, or for a second attempt to release a lock. It is
 * short, because the server may be down.
 */
export const SHORT_RELEASE_TIMEOUT_MS = 250;

/**
 * Call this after `releaseAndFindLoss()`. It retries the release if that failed, and prints a
 * warning if the server still doesn't confirm it.
 */
export async function confirmReleaseOrWarn(
  lock: DistributedLock,
  reporter: Reporter,
): Promise<void> {
  // This only sends a request if the first release has failed.
  const released = lock.release().then(() => true, () => false);
  if (await waitAtMost(SHORT_RELEASE_TIMEOUT_MS, released)) return;
  const { keys } = lock;
  reporter.warn(
    `${formatKeys(keys)} may stay taken until it expires: ` +
      "the server has not confirmed its release",
    { event: "release-failed", keys },
  );
}

/** Reports a lock that was lost before it was used, and releases it. */
export async function reportLossAndRelease(
  lock: DistributedLock,
  reporter: Reporter,
): Promise<void> {
  const { keys, signal } = lock;
  const reason = (signal.reason as LockLostError | undefined)?.reason ??
    "unreachable";
  reporter.warn(
    `${formatKeys(keys)} was lost before it could be used, ${
      LOSS_EXPLANATIONS[reason]
    }`,
    { event: "lost", keys, reason },
  );
  // If the lock has several keys and only one was lost, the others still have to be released.
  await releaseAndFindLoss(lock, SHORT_RELEASE_TIMEOUT_MS);
}
