/**
 * Keeps a request that passes several wrappers from finding its own lock.
 *
 * An inner wrapper uses another key for its lock. It can't just call its handler, because a time
 * limit between the two wrappers can end the outer one's protection while that handler still runs.
 */

import { clientOf, type LockTarget } from "../../connect.ts";
import { isBackend } from "../../core/backend/backend.ts";
import type { Call } from "../../core/handle/awaits.ts";
import { perObject } from "../../core/util/per_object.ts";
import { callersAmong, callVisibly } from "./callers.ts";
import { type Job, withSuffix } from "./outcome.ts";

/** A wrapper whose handler is running. */
interface Wrapper {
  readonly job: Job;
  readonly run: Call;
  /** How many wrappers with the same lock are around it. */
  readonly depth: number;
}

/** The wrappers whose handlers have each request. */
const wrappersOf = /* @__PURE__ */ perObject((_: Request) =>
  new Set<Wrapper>()
);

/** Returns `job` with a key that no outer wrapper holds, and makes it visible to inner ones. */
export function nest(request: Request, job: Job): Job {
  const running = wrappersOf(request);
  const rivals = [...running].filter((it) => isSameLock(it.job, job));
  // A retry can reuse the object of a running request, and has to find that one's lock. So another
  // wrapper is around this one only if its handler has called it.
  const outer = callersAmong(rivals).at(-1);
  const depth = outer === undefined ? 0 : outer.depth + 1;

  const handle = async () => {
    const run: Call = { call: async () => await job.handle() };
    const wrapper = { job, run, depth };
    running.add(wrapper);
    try {
      return await callVisibly(run) as Response;
    } finally {
      running.delete(wrapper);
    }
  };
  const visible = { ...job, handle };
  return depth === 0 ? visible : withSuffix(visible, `inner:${depth}`);
}

function isSameLock(one: Job, other: Job): boolean {
  return one.identity.key === other.identity.key &&
    serverOf(one.on) === serverOf(other.on);
}

/** Returns the same object for a Redis client and for all backends that use it. */
function serverOf(on: LockTarget): object {
  return isBackend(on) ? clientOf(on) ?? on : on;
}
