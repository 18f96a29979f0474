/**
 * Debounces calls across processes, so that the last call of a burst runs. A burst is a series of
 * calls with the same key, and ends when no call has arrived for `waitMs`.
 *
 * Each call registers on the server, sleeps for `waitMs`, and then polls the server to learn
 * whether it should run. The server follows these rules:
 *
 * - The last call runs, but no sooner than `waitMs` after the previous run.
 * - Once a burst has lasted twice `waitMs`, a call runs even if others came after it. From then on,
 *   one call runs every `waitMs` until the burst ends. So calls that all arrive within `waitMs`
 *   cause a single run, with the last arguments.
 * - If another process has made a later call, the latest call of this process waits until that call
 *   has run. It runs instead if the other process has died.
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
 * Registers a call for `key` on the server, and waits for at least `waitMs`. Then calls `run` if
 * the server says so, which normally means that no later call for `key` has arrived.
 *
 * @throws As a rejection: the error of `run`, or a {@linkcode LockBackendError}.
 */
export async function runDebounced(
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

/**
 * Among the calls of this process that arrived after `call`, finds the one that polls the server
 * next. Returns the milliseconds until that poll, or `undefined` if there is no later call.
 */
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
