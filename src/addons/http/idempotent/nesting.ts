/**
 * Detects a route that is wrapped in `idempotent()` twice. The inner middleware then gets a
 * `Request` object for which the handler of the outer middleware is still running.
 */

import { clientOf, type LockTarget } from "../../../api/connect.ts";
import { isBackend } from "../../../core/backend/backend.ts";
import { memoizePerObject } from "../../../core/util/per_object.ts";

/** One call of an `idempotent()` middleware: its handler, and the lock that it uses. */
export interface MiddlewareCall {
  readonly handler: unknown;
  readonly target: LockTarget;
  readonly key: string;
}

/** Returns the middleware calls whose handlers are currently running with a request. */
const runningCallsOf = /* @__PURE__ */ memoizePerObject((_: Request) =>
  new Set<MiddlewareCall>()
);

/**
 * Calls `run`. Until it settles, records that the handler of `call` is running with `request`, so
 * that `isNestedUnderSameLock()` can find it.
 */
export async function withCallMarkedAsRunning<T>(
  request: Request,
  call: MiddlewareCall,
  run: () => Promise<T>,
): Promise<T> {
  runningCallsOf(request).add(call);
  try {
    return await run();
  } finally {
    runningCallsOf(request).delete(call);
  }
}

/**
 * Whether the handler of another middleware is running with the same `Request` object, under the
 * same lock that `call` needs.
 */
export function isNestedUnderSameLock(
  request: Request,
  call: MiddlewareCall,
): boolean {
  return [...runningCallsOf(request)].some(({ handler, target, key }) =>
    handler !== call.handler && key === call.key &&
    clientOrBackendOf(target) === clientOrBackendOf(call.target)
  );
}

/** Returns the error for `onError` that explains why the inner middleware responded with 409. */
export function nestedMiddlewareError(): Error {
  return new Error(
    "idempotent() responded with 409, because the handler of another wrapper " +
      "is still running with the same Request object and key. If the route " +
      "has two wrappers, remove the outer one",
  );
}

/** Returns the same object for a Redis client and for all backends that use it. */
function clientOrBackendOf(target: LockTarget): object {
  return isBackend(target) ? clientOf(target) ?? target : target;
}
