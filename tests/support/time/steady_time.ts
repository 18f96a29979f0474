/**
 * Hides an overloaded machine from the library's timeouts, for tests that need real timers.
 *
 * The library's clock normally follows real time. But it can get only one step ahead of the last
 * round trip to the test's servers, so it stands still while they or this process get no CPU time.
 * Leases on a server still expire in real time, so a lease that must survive has to be long.
 */
import { systemClock } from "../../../src/core/util/clock.ts";
import type { RedisServer } from "../redis/server.ts";
import { sleep } from "./sleep.ts";
import { stub } from "../stub.ts";

/** Keeps the library's clock steady until it is disposed. */
export interface SteadyTime extends AsyncDisposable {
  /** Sets the library's clock forward to real time. */
  catchUp(): void;
}

const { now, wall, setTimer } = systemClock;

/** How many tests use the steady clock. Concurrent tests share it. */
let users = 0;
const servers = new Set<RedisServer>();
let isPacing = false;
/** How far the library's clock is behind real time. */
let lagMs = 0;
/** The time at which the library's clock stops, unless another round trip finishes first. */
let stopsAt = Infinity;

const steadyNow = () => Math.min(now() - lagMs, stopsAt);

function setSteadyTimer(callback: () => void, ms: number, isAwaited?: boolean) {
  const dueAt = steadyNow() + ms;
  const fireIfDue = () => {
    const leftMs = dueAt - steadyNow();
    if (leftMs > 0) cancel = setTimer(fireIfDue, leftMs, isAwaited);
    else callback();
  };
  let cancel = setTimer(fireIfDue, ms, isAwaited);
  return () => cancel();
}

async function pace(stepMs: number): Promise<void> {
  isPacing = true;
  stub(systemClock, {
    now: steadyNow,
    wall: () => wall() - Math.max(lagMs, now() - stopsAt),
    setTimer: setSteadyTimer,
  });
  while (users > 0) {
    const time = now();
    lagMs = Math.max(lagMs, time - stopsAt);
    stopsAt = time - lagMs + stepMs;
    await sleep(stepMs / 2);
    await Promise.allSettled([...servers].map((it) => it.command("PING")));
  }
  stub(systemClock, { now, wall, setTimer });
  [lagMs, stopsAt, isPacing] = [0, Infinity, false];
}

/**
 * Makes the library's clock wait for `own`. Don't pass a server that the test freezes.
 *
 * @param stepMs This must be a small fraction of the timeout that the test relies on.
 */
export function steadyTime(
  own: readonly RedisServer[],
  stepMs = 50,
): SteadyTime {
  users++;
  for (const server of own) servers.add(server);
  if (!isPacing) void pace(stepMs);
  return {
    catchUp() {
      lagMs = 0;
      stopsAt = now() + stepMs;
    },
    async [Symbol.asyncDispose]() {
      for (const server of own) servers.delete(server);
      users--;
      while (users === 0 && isPacing) await sleep(1);
    },
  };
}
