/** Ends the `keep` of one result of `once()`. Unlike `forgetResult()`, this can't affect a later run. */

import type { BackendWith } from "../../core/backend/capability.ts";
import { generateId } from "../../core/backend/results.ts";
import { withReplyLimit } from "../../core/backend/timeout.ts";
import { type DistributedLock, driversOf } from "../distributed_lock.ts";
import { withLock } from "../lock.ts";
import { isKept, type KeptResult } from "./find.ts";
import { waitForRead } from "./shared_attempts.ts";

/** How long to wait for the lock. While a result exists, others hold it only briefly. */
const WAIT_MS = 5_000;
/** How long the callers that have waited for the result can still read it. */
const SPARE_MS = 40_000;

/** The label that tells the lock of `expireResult()` from that of a run. Other versions read it. */
export const FORGETTING = "forgetIdempotent()";

/** Reads the result that a new caller would get. A replica refuses, because it may have an old one. */
export async function readKept(
  backend: BackendWith<"results">,
  key: string,
): Promise<KeptResult | undefined> {
  const read = backend.results.read(key, true);
  const stored = await withReplyLimit(backend, "read the result of", key, read);
  return isKept(stored) ? stored : undefined;
}

/** Hides the result with this `id` from new callers. Returns `false` if it is already gone. */
export async function expireResult(
  backend: BackendWith<"results">,
  key: string,
  id: string,
): Promise<boolean> {
  const rewrite = async (lock: DistributedLock) => {
    const kept = await readKept(backend, key);
    if (kept?.id !== id) return false;
    // The server refuses a write that arrives after the lock has passed on, whereas a late
    // `results.forget()` would discard the result of the next run.
    const write = backend.results.write(driversOf(lock)[0].claim, {
      id: generateId(),
      text: kept.text,
      keepMs: 0,
      spareMs: SPARE_MS,
      before: id,
    });
    const verb = "forget the result of";
    return await withReplyLimit(backend, verb, key, write) === "done";
  };
  const isExpired = await withLock(backend, key, rewrite, {
    waitMs: WAIT_MS,
    label: FORGETTING,
    // A local waiter would otherwise inherit our owner, under which a late write would succeed.
    localTurns: 0,
    async ifTaken(error) {
      // Someone else may have forgotten the result, and the next run may be holding the lock.
      if ((await readKept(backend, key))?.id !== id) return false;
      throw error;
    },
  });
  // In a pool, a read in progress may have found the old result. New callers must not share it.
  await waitForRead(backend, key);
  return isExpired;
}
