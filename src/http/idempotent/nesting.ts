/** Keeps a request that passes several wrappers from finding its own lock. */

import { clientOf, type LockTarget } from "../../connect.ts";
import { isBackend } from "../../core/backend/backend.ts";
import type { Call } from "../../core/handle/awaits.ts";
import { perObject } from "../../core/util/per_object.ts";
import { InnerRun } from "../../idempotency/shared/inner_run.ts";
import {
  type Job,
  type JobOutcome,
  outcomeOf,
} from "../../idempotency/shared/outcome.ts";
import { callersAmong, callVisibly } from "./callers.ts";
import type { Identity } from "./identity.ts";
import type { HandlerSettings } from "./options.ts";
import { runHandler } from "./run.ts";

/** The job of a request. */
export interface RequestJob extends Job<Response> {
  readonly identity: Identity;
  readonly settings: HandlerSettings;
}

/** A handler, and the arguments that it gets after the request. */
type Invocation = readonly [handler: unknown, ...rest: unknown[]];

/** A wrapper whose handler is running. */
interface Wrapper {
  readonly job: Job<Response>;
  readonly invocation: Invocation;
  readonly run: Call;
}

/** The wrappers whose handlers have each request, in the order in which they started. */
const wrappersOf = /* @__PURE__ */ perObject((_: Request) =>
  new Set<Wrapper>()
);

/** Returns a job that inner wrappers can find while its handler runs. */
export function createJob(
  request: Request,
  invocation: Invocation,
  parts: Omit<RequestJob, "inner" | "run"> & {
    readonly handle: () => Response | Promise<Response>;
  },
): RequestJob {
  const { on, identity, settings } = parts;
  const handle = async () => {
    const run = { call: async () => await parts.handle() };
    const wrapper = { job, invocation, run };
    wrappersOf(request).add(wrapper);
    try {
      return await callVisibly(run) as Response;
    } finally {
      wrappersOf(request).delete(wrapper);
    }
  };
  const run = () => runHandler(handle, identity, settings);
  const job: RequestJob = {
    on,
    identity,
    settings,
    run,
    inner: new InnerRun(),
  };
  return job;
}

/**
 * Returns the job of the wrapper around `job` that has the same lock, if there is one. A retry can
 * reuse the object of a running request, and gets nothing here, because it has to find that lock taken.
 */
export function findOuter(
  request: Request,
  invocation: Invocation,
  job: Job<Response>,
): Job<Response> | undefined {
  const rivals = [...wrappersOf(request)].filter((it) =>
    isSameLock(it.job, job)
  );
  const isRetry = rivals.some((it) =>
    isSameInvocation(it.invocation, invocation)
  );
  if (isRetry) return undefined;
  const outer = callersAmong(rivals).at(-1)?.job;
  return outer?.inner.isFree ? outer : undefined;
}

/** Runs the handler of `job` under the lock of `outer`, which also stores the response. */
export async function runInside(
  outer: Job<Response>,
  job: Job<Response>,
): Promise<JobOutcome<Response>> {
  const { settings, inner } = job;
  const running = job.run();
  const finished = outer.inner.track(
    running.then((run) => inner.combineWith(run)),
  );
  settings.waitUntil(finished);
  const run = await running;
  // Unless work continues further inside, the outer wrapper must not take this run to be unfinished.
  if (!inner.isRunning) await finished;
  return outcomeOf(run);
}

function isSameInvocation(one: Invocation, other: Invocation): boolean {
  return one.length === other.length &&
    one.every((part, at) => part === other[at]);
}

function isSameLock(one: Job<Response>, other: Job<Response>): boolean {
  return one.identity.key === other.identity.key &&
    serverOf(one.on) === serverOf(other.on);
}

/** Returns the same object for a Redis client and for all backends that use it. */
function serverOf(on: LockTarget): object {
  return isBackend(on) ? clientOf(on) ?? on : on;
}
