/** Notices a `Request` object that reaches a second wrapper while the first one's handler has it. */

import { clientOf, type LockTarget } from "../../../api/connect.ts";
import { isBackend } from "../../../core/backend/backend.ts";
import { perObject } from "../../../core/util/per_object.ts";

/** A wrapper, and the lock that it uses for one request. */
export interface Wrapper {
  readonly handler: unknown;
  readonly on: LockTarget;
  readonly key: string;
}

/** The wrappers whose handlers are running with each request. */
const wrappersOf = /* @__PURE__ */ perObject((_: Request) =>
  new Set<Wrapper>()
);

/** Calls `run`, and remembers in the meantime that the handler of `wrapper` has `request`. */
export async function runInWrapper<T>(
  request: Request,
  wrapper: Wrapper,
  run: () => Promise<T>,
): Promise<T> {
  wrappersOf(request).add(wrapper);
  try {
    return await run();
  } finally {
    wrappersOf(request).delete(wrapper);
  }
}

/** Whether another handler is running with this very object, under the lock that `wrapper` needs. */
export function isInOtherWrapper(request: Request, wrapper: Wrapper): boolean {
  return [...wrappersOf(request)].some(({ handler, on, key }) =>
    handler !== wrapper.handler && key === wrapper.key &&
    serverOf(on) === serverOf(wrapper.on)
  );
}

/** Returns the error that explains the 409 for such a request. */
export function secondWrapperError(): Error {
  return new Error(
    "idempotent() responded with 409, because the handler of another wrapper " +
      "is still running with the same Request object and key. If the route " +
      "has two wrappers, remove the outer one",
  );
}

/** Returns the same object for a Redis client and for all backends that use it. */
function serverOf(on: LockTarget): object {
  return isBackend(on) ? clientOf(on) ?? on : on;
}
