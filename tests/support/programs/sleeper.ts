/** A process that holds locks and keeps checking whether it still does. */
import { Buffer } from "node:buffer";
import { readSync } from "node:fs";

import {
  acquireLock,
  type DistributedLock,
  LockLostError,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import { args, say } from "../processes/child.ts";
import { allClients } from "../redis/clients.ts";
import { sleep } from "../time/sleep.ts";
import { stall } from "../time/stall.ts";
import { until } from "../time/until.ts";

const [mode, name, url, key, ttl, checkList] = args;
const kind = allClients.find((kind) => kind.name === name)!;
const opened = await kind.open(url);
let renewals = 0;
const observed = redis(opened.client as IoredisClient, {
  onEvent: ({ type }) => {
    if (type === "extended") renewals++;
  },
});

/** Returns every way to check whether a lock is held without contacting the server. */
function checksOf(lock: DistributedLock): Record<string, () => boolean> {
  // Read the signal now, while the lock is still held.
  const { signal } = lock;
  const throws = (fn: () => void) => {
    try {
      fn();
      return false;
    } catch {
      return true;
    }
  };
  return {
    isAcquired: () => lock.isAcquired(),
    remainingMs: () => lock.remainingMs > 0,
    aborted: () => !signal.aborted,
    reason: () => signal.reason === undefined,
    assertHeld: () => !throws(() => lock.assertHeld()),
    throwIfAborted: () => !throws(() => signal.throwIfAborted()),
  };
}

/** Repeats a check until the lock is lost, and reports when the check last passed. */
async function watch(lock: DistributedLock, check: string): Promise<void> {
  const checks = checksOf(lock);
  const isHeld = checks[check];
  say({ type: `held, ${check}` });
  let lastHeld = 0;
  for (let at = Date.now(); isHeld(); at = Date.now()) {
    lastHeld = at;
    await sleep(1);
  }
  reportLoss(lock, check, checks, lastHeld);
}

/** Blocks the event loop until the parent writes to stdin, and then checks the lock. */
async function block(lock: DistributedLock, check: string): Promise<void> {
  const checks = checksOf(lock);
  // After four renewals, the first lease is over and no renewal is in progress.
  await until(
    "the lease has been renewed four times, or is lost",
    () => renewals >= 4 || !lock.isAcquired(),
  );
  const isAcquired = lock.isAcquired();
  say({ type: "blocked", isAcquired, loss: lock.signal.reason?.message });
  // Let the message leave. The next renewal is due much later.
  await sleep(20);
  for (const byte = Buffer.alloc(1);;) {
    try {
      if (readSync(0, byte) > 0) break;
    } catch {
      // EAGAIN means that there is no input yet.
      stall(5);
    }
  }
  checks[check]();
  reportLoss(lock, check, checks, 0);
}

function reportLoss(
  lock: DistributedLock,
  check: string,
  checks: Record<string, () => boolean>,
  lastHeld: number,
): void {
  const stillHeld = Object.keys(checks).filter((name) => checks[name]());
  const reason: unknown = lock.signal.reason;
  say({
    type: `lost, ${check}`,
    lastHeld,
    stillHeld,
    reason: reason instanceof LockLostError ? reason.reason : String(reason),
  });
}

/** Holds a separate lock for one check. */
async function hold(check: string): Promise<void> {
  const own = `${key}:${check}`;
  if (mode === "keep") {
    const options = { ttl: Number(ttl), autoExtend: true };
    return await watch(await acquireLock(opened.client, own, options), check);
  }
  const fn = mode === "block" ? block : watch;
  const on = mode === "block" ? observed : opened.client;
  const error = await withLock(on, own, (lock) => fn(lock, check), {
    ttl: Number(ttl),
  }).catch((error) => error);
  say({ type: `ended, ${check}`, name: error?.name, reason: error?.reason });
}

await Promise.all(checkList.split(",").map(hold));
// Once its client is closed, the process must exit by itself, because the library keeps nothing
// open.
await opened.close();
