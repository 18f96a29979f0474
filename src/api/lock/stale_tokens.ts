/**
 * Creates the error with which `fencedGet()` refuses a token, and later gives that error the key of
 * the token's lock. `fencedGet()` itself knows only the key of the value.
 */

import { truncateKey } from "../../core/common/checks.ts";
import { LockLostError, replaceMessage } from "../../core/common/errors.ts";
import type { HeldLock } from "../../core/hold/held_lock.ts";

/** The token that each error has refused. */
const staleTokens = /* @__PURE__ */ new WeakMap<object, number>();

/** Creates the error for a read of `valueKey` with a token that is too old. */
export function createStaleTokenError(
  valueKey: string,
  fencingToken: number,
): LockLostError {
  const error = new LockLostError(valueKey, "taken");
  replaceMessage(
    error,
    `Lost the lock that protects "${truncateKey(valueKey)}": ` +
      "fencedGet() found that a later holder has read or written this value",
  );
  staleTokens.set(error, fencingToken);
  return error;
}

/** If `error` has refused the token of one of `heldLocks`, sets its `key` to that lock's key. */
export function setLockKeyIfTokenIsStale(
  error: unknown,
  heldLocks: readonly HeldLock[],
): void {
  const token = staleTokens.get(Object(error));
  if (token === undefined) return;
  const heldLock = heldLocks.find(({ fencingToken }) => fencingToken === token);
  if (heldLock) Reflect.set(Object(error), "key", heldLock.claim.key);
}
