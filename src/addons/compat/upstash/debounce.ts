/**
 * Debounces calls across processes, so that the last call of a burst runs.
 *
 * Each call joins its burst on the server, waits, and then polls the server to learn what to do:
 *
 * - The last call runs, but no sooner than one wait after the previous run.
 * - Two waits after the burst started, a call runs even if others came after it. From then on, one
 *   call runs in every wait until the burst is over, which is one wait after its last call. So a
 *   burst that is shorter than one wait causes a single run, with the last arguments.
 * - The latest call of each process waits until a later call of another process has run, and runs
 *   instead if that process has died.
 */

import { type Backend, clockOf } from "../../../core/backend/backend.ts";
import { withReplyTimeout } from "../../../core/backend/timeout.ts";
import { pause } from "../../../core/util/clock.ts";
import { memoizePerObject } from "../../../core/util/per_object.ts";

/** A waiting call of this process, with the time of its next poll. */
interface WaitingCall {
  pollsAt: number;
}

/** The waiting calls of this process by backend and key, in their order of arrival. */
const waitingCallsOf = memoizePerObject(() =>
  new Map<string, Set<WaitingCall>>()
);

/**
 * Adds a call to the burst of `key`, and waits for at least `waitMs`. It then calls `run` if the
 * server has chosen this call.
 *
 * @throws As a rejection: the error of `run`, or a {@linkcode LockBackendError}.
 */
export async function debounceAndRunIfChosen(
  backend: Backend,
  key: string,
  waitMs: number,
  run: () => unknown,
): Promise<void> {
  const debouncer = backend.debouncer!;
  const clock = clockOf(backend);
  const callsByKey = waitingCallsOf(backend);
  const localCalls = callsByKey.get(key) ?? new Set();
  callsByKey.set(key, localCalls);
  const call: WaitingCall = { pollsAt: clock.now() + waitMs };
  localCalls.add(call);
  try {
    const pendingJoin = debouncer.join(key, waitMs);
    const number = await withReplyTimeout(
      backend,
      "debounce",
      key,
      pendingJoin,
    );
    for (let pauseMs = waitMs;;) {
      call.pollsAt = clock.now() + pauseMs;
      await pause(clock, pauseMs);
      const nextMs = msUntilLaterCallPolls(localCalls, call, clock.now());
      const pendingPoll = debouncer.poll({ key, number, waitMs, nextMs });
      const reply = await withReplyTimeout(
        backend,
        "debounce",
        key,
        pendingPoll,
      );
      if (reply === "done") return;
      if (reply === "run") break;
      pauseMs = reply;
    }
  } finally {
    localCalls.delete(call);
    if (localCalls.size === 0 && callsByKey.get(key) === localCalls) {
      callsByKey.delete(key);
    }
  }
  await run();
}

/** Returns the milliseconds until a call that arrived after `call` polls, if there is one. */
function msUntilLaterCallPolls(
  localCalls: ReadonlySet<WaitingCall>,
  call: WaitingCall,
  now: number,
): number | undefined {
  let isLater = false;
  let pollsAt = Infinity;
  for (const other of localCalls) {
    if (isLater) pollsAt = Math.min(pollsAt, other.pollsAt);
    isLater ||= other === call;
  }
  return pollsAt === Infinity ? undefined : Math.max(0, pollsAt - now);
}
