/**
 * Keeps a request that passes several wrappers from finding its own lock.
 *
 * An inner wrapper uses another key for its lock. It can't just call its handler, because a time
 * limit between the two wrappers can end the outer one's protection while that handler still runs.
 */

import { clientOf, type LockTarget } from "../../connect.ts";
import { isBackend } from "../../core/backend/backend.ts";
import { perObject } from "../../core/util/per_object.ts";
import { type Job, withSuffix } from "./outcome.ts";

/** A handler, and the arguments that it gets after the request. */
type Call = readonly [handler: unknown, ...rest: unknown[]];

/** A wrapper whose handler is running. */
interface Wrapper {
  readonly call: Call;
  readonly job: Job;
}

/** The wrappers that each request is in, starting with the outermost. */
const wrappersOf = /* @__PURE__ */ perObject((_: Request) =>
  new Set<Wrapper>()
);

/** The place of one wrapper among the others that a request passes. */
export class Nesting {
  readonly #call: Call;
  readonly #running: Set<Wrapper>;
  readonly #outer: Wrapper[] = [];

  /** Create it as soon as the request arrives, because a wrapper that starts later isn't around it. */
  constructor(request: Request, call: Call) {
    this.#call = call;
    this.#running = wrappersOf(request);
    for (const wrapper of this.#running) {
      // The same call again is a retry that reuses the object, and has to find the first one's lock.
      if (isSameCall(wrapper.call, call)) break;
      this.#outer.push(wrapper);
    }
  }

  /** Returns `job` with a key that no outer wrapper holds, and makes it visible to inner ones. */
  place(job: Job): Job {
    const depth =
      this.#outer.filter((outer) => isSameLock(outer.job, job)).length;
    const tracked = { ...job, handle: () => this.#runHandler(job) };
    return depth === 0 ? tracked : withSuffix(tracked, `inner:${depth}`);
  }

  async #runHandler(job: Job): Promise<Response> {
    const wrapper = { call: this.#call, job };
    this.#running.add(wrapper);
    try {
      return await job.handle();
    } finally {
      this.#running.delete(wrapper);
    }
  }
}

function isSameCall(one: Call, other: Call): boolean {
  return one.length === other.length &&
    one.every((part, at) => part === other[at]);
}

function isSameLock(one: Job, other: Job): boolean {
  return one.identity.key === other.identity.key &&
    serverOf(one.on) === serverOf(other.on);
}

/** Returns the same object for a Redis client and for all backends that use it. */
function serverOf(on: LockTarget): object {
  return isBackend(on) ? clientOf(on) ?? on : on;
}
