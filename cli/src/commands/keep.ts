/**
 * The end of `once`: stores the exit code and holds the lock for the rest of `--keep`, so that
 * no other host repeats the command.
 */
import {
  type Backend,
  type DistributedLock,
  LockBackendError,
  LockError,
  LockLostError,
  type Verdict,
} from "@dreamer/utils/lock";

import { confirmIfUncertain, lossOf, release } from "../lock/hold.ts";
import { setLease } from "../lock/lease.ts";
import { after } from "../timers.ts";

/** For how long after its first failure a server is asked again. */
const NOT_READY_MS = 10_000;
/** After how long a silent connection to PostgreSQL fails. */
const UNRESPONSIVE_MS = 10_000;
/** How long to wait for that failure. */
const FIRST_ATTEMPT_MS = UNRESPONSIVE_MS + 1_000;
/** A failure that takes longer is taken for a silence. */
const PROMPT_MS = 2_000;
/** The pause between two attempts. */
const RETRY_MS = 100;

/**
 * Makes the lock last longer than this program. Returns the error if that failed.
 *
 * @param store Stores the exit code, while the lease is the longer of the two: a short one
 * may end before, and tells other hosts that the next run is due.
 */
export async function keep(
  on: Backend,
  lock: DistributedLock,
  keepMs: number,
  store: () => Promise<unknown>,
): Promise<LockLostError | undefined> {
  const endsAt = performance.now() + keepMs;
  if (keepMs <= lock.remainingMs) {
    await store();
    // Asked now, as later nobody can tell a loss from the end of a short lease.
    const before = await lossOf(confirm(on, lock));
    if (isTakenAway(before)) return before;
    // Only one try, as a second can't shorten a lease. Without an answer it lasts long enough.
    const loss = await lossOf(shorten(on, lock, endsAt));
    return isTakenAway(loss) ? loss : undefined;
  }
  let isKept = false;
  const loss = await retryUntilReady(async () => {
    await lock.extend({ ttlMs: msUntil(endsAt) });
    isKept = true;
    stopRenewal(lock);
  });
  if (isKept) await store();
  if (isTakenAway(loss)) return loss;
  return isKept
    ? undefined
    : loss ?? new LockLostError(lock.key, "unreachable");
}

async function confirm(on: Backend, lock: DistributedLock): Promise<void> {
  lock.signal.throwIfAborted();
  const { key, owner } = lock;
  assertOurs(key, (await on.inquire({ key, owner })).verdict);
}

async function shorten(
  on: Backend,
  lock: DistributedLock,
  endsAt: number,
): Promise<void> {
  lock.signal.throwIfAborted();
  await confirmIfUncertain(lock);
  // The renewal ends first, or it would make a short lease a whole one before the answer.
  if (!stopRenewal(lock)) return;
  const { key, owner } = lock;
  const { verdict } = await setLease(on, {
    key,
    owner,
    ttlMs: msUntil(endsAt),
  });
  // The answer may take longer than what was left to keep.
  if (performance.now() < endsAt) assertOurs(key, verdict);
}

/**
 * Ends the renewal without a release. Returns whether it could: not while an extension may
 * still arrive, nor while the lock is uncertain. Then the end of this program does.
 */
function stopRenewal(lock: DistributedLock): boolean {
  try {
    void lock.toJSON();
    return true;
  } catch (error) {
    if (error instanceof LockError && error.code === "LOCK_NOT_HELD") {
      return false;
    }
    throw error;
  }
}

function assertOurs(key: string, verdict: Verdict): void {
  if (verdict === "taken") throw new LockLostError(key, "taken");
  if (verdict === "absent") throw new LockLostError(key, "deleted");
}

function msUntil(time: number): number {
  return Math.max(1, Math.ceil(time - performance.now()));
}

function isTakenAway(loss: LockLostError | undefined): boolean {
  return loss?.reason === "deleted" || loss?.reason === "taken";
}

/** Stores the exit code and releases the lock. Returns the error if it was lost too early. */
export async function storeAndRelease(
  lock: DistributedLock,
  store: () => Promise<unknown>,
): Promise<LockLostError | undefined> {
  // Not by its signal: that has not aborted yet after a sleep beyond the lease.
  const wasHeld = lock.isAcquired();
  await store();
  const loss = await release(lock);
  // The lease may end while that waits for the server. The command had ended by then.
  return wasHeld && loss?.reason === "unreachable" ? undefined : loss;
}

/**
 * Asks until the server is ready: it may restart, or its address may follow a failover late.
 * Returns the error if the lock was lost.
 */
export async function retryUntilReady(
  send: () => Promise<void>,
): Promise<LockLostError | undefined> {
  const startedAt = performance.now();
  let until: number | undefined;
  for (;;) {
    let isReady = true;
    const pending = send().catch((error) => {
      isReady = !isRetryable(error);
      throw error;
    });
    const leftMs = until === undefined
      ? FIRST_ATTEMPT_MS
      : until - performance.now();
    const loss = await lossOf(pending, Math.max(RETRY_MS, leftMs));
    until ??= failedAt(startedAt) + NOT_READY_MS;
    if (isReady || performance.now() >= until) return loss;
    await after(RETRY_MS);
  }
}

/**
 * When an attempt that has ended now counts as failed. An extension gives up on a silent
 * connection before the client does, and the next one waits behind it until then.
 */
function failedAt(startedAt: number): number {
  const now = performance.now();
  return now - startedAt > PROMPT_MS
    ? Math.max(now, startedAt + UNRESPONSIVE_MS)
    : now;
}

/** Whether the same request may succeed soon. */
function isRetryable(error: unknown): boolean {
  if (!(error instanceof LockBackendError)) return false;
  return error.reply === undefined || error.isTransient || isLockedOut(error);
}

/** Whether PostgreSQL refuses a login that worked before, as it does while a database is swapped. */
function isLockedOut({ reply, cause }: LockBackendError): boolean {
  // These name places in the server's source. Its message may be in any language.
  const { routine, file } = Object(cause);
  return reply === "3D000" ||
    reply === "42501" && (routine === "CheckMyDatabase" || file === "guc.c");
}
