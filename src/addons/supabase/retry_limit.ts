/**
 * Decides for how long to retry a request that the API refuses because its clock is behind, so that
 * the request's token seems to come from the future.
 */

import { decodeOwnerLease } from "../../core/common/owner_lease.ts";
import type { Operation } from "./rpc_function.ts";

/**
 * The longest time for which most requests are retried. It is half of the time after which a lock
 * call normally times out.
 */
const MAX_RETRY_MS = 2_500;

/** The operations whose limit differs from the usual one. */
const RETRY_MS_BY_OPERATION: Partial<Record<Operation, number>> = {
  // Try for longer, because if the result of `once()` isn't stored, the work runs again.
  keep_result: 15_000,
  // The backend retries a withdrawal itself, with pauses that don't keep the process alive.
  withdraw: 0,
  // The caller of a release gives up when the lease ends. If the same owner then acquired the lock
  // again, a retry that is still pending could release it.
  release: 0,
};

/**
 * Returns for how many milliseconds to retry a request that the API refuses because its clock is
 * behind. The caller gives up after one lease at most, and the retries must end before that. If the
 * clock stays wrong, the caller then gets the error about the clock, and not a timeout that looks
 * like an outage.
 *
 * The request of a custom owner isn't retried at all, because only a generated owner string
 * contains the length of its lease. If a retry arrived after the call had given up, it could change
 * a lock that the same owner has acquired since.
 */
export function tokenRetryLimitMs(
  operation: Operation,
  argument: object,
): number {
  return RETRY_MS_BY_OPERATION[operation] ??
    listLeaseLengths(argument).reduce(
      (ms, it) => Math.min(ms, it / 2),
      MAX_RETRY_MS,
    );
}

/**
 * Returns all lease lengths in the argument of an SQL function: each `ttlMs`, and the length that
 * is encoded in each owner string, or 0 if the string has none. We need both, because they differ
 * if a program reuses a generated owner as a custom one.
 */
function listLeaseLengths(argument: unknown): number[] {
  if (Array.isArray(argument)) return argument.flatMap(listLeaseLengths);
  const { claims, owner, to, ttlMs = Infinity } = Object(argument);
  if (claims) return listLeaseLengths(claims);
  const owners = [owner, to].filter(Boolean);
  return [ttlMs, ...owners.map((it) => decodeOwnerLease(it)?.leaseMs ?? 0)];
}
