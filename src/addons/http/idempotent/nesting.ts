/** Notices a `Request` object that reaches a second wrapper while the first one's handler has it. */

import { clientOf, type LockTarget } from "../../../api/connect.ts";
import { isBackend } from "../../../core/backend/backend.ts";
import { memoizePerObject } from "../../../core/util/per_object.ts";

/** A wrapper, and the lock that it uses for one request. */
export interface MiddlewareCall {
  readonly handler: unknown;
  readonly target: LockTarget;
  readonly key: string;
}

/** The wrappers whose handlers are running with each request. */
const runningCallsOf = /* @__PURE__ */ memoizePerObject((_: Request) =>
  new Set<MiddlewareCall>()
);

/** Calls `run`, and remembers in the meantime that the handler of `call` has `request`. */
export async function withNestingDetection<T>(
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

/** Whether another handler is running with this very object, under the lock that `call` needs. */
export function isInsideOtherMiddleware(
  request: Request,
  call: MiddlewareCall,
): boolean {
  return [...runningCallsOf(request)].some(({ handler, target, key }) =>
    handler !== call.handler && key === call.key &&
    clientOrBackendOf(target) === clientOrBackendOf(call.target)
  );
}

/** Returns the error that explains the 409 for such a request. */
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
