/** Decides for how long to repeat a request that the API refuses because its token is too new. */

import { decodeOwnerLease } from "../../core/common/owner_lease.ts";
import type { Operation } from "./rpc_function.ts";

/** This is half of a call's usual time limit. */
const MAX_RETRY_MS = 2_500;

/** The operations that have a time of their own. */
const RETRY_MS_BY_OPERATION: Partial<Record<Operation, number>> = {
  // Without its result, the work would run again.
  keep_result: 15_000,
  // This clean-up has its own retries, whose pauses don't keep the process alive.
  withdraw: 0,
  // Its caller gives up when the lease ends. A later repeat could free a reused owner's next hold.
  release: 0,
};

/**
 * Returns for how many milliseconds to repeat a request. That ends before its caller gives up, which
 * is after one lease at most. So a clock that stays wrong gives a lasting error, and doesn't look
 * like an outage.
 *
 * A custom owner doesn't contain its lease, so its request isn't repeated at all. If that request
 * outlived its call, it could change the next hold of the same owner.
 */
export function retryLimitMs(operation: Operation, argument: object): number {
  return RETRY_MS_BY_OPERATION[operation] ??
    listLeaseLengths(argument).reduce(
      (ms, it) => Math.min(ms, it / 2),
      MAX_RETRY_MS,
    );
}

/**
 * Returns the leases that an argument requests, and those in its owners. They differ if a program
 * reuses a generated owner as a custom one.
 */
function listLeaseLengths(argument: unknown): number[] {
  if (Array.isArray(argument)) return argument.flatMap(listLeaseLengths);
  const { claims, owner, to, ttlMs = Infinity } = Object(argument);
  if (claims) return listLeaseLengths(claims);
  const owners = [owner, to].filter(Boolean);
  return [ttlMs, ...owners.map((it) => decodeOwnerLease(it)?.leaseMs ?? 0)];
}
