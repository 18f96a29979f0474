/** A process that holds locks and keeps checking whether it still does. */
import { Buffer } from "node:buffer";
import { readSync } from "node:fs";

import {
  acquireLock,
  type DistributedLock,
  type IoredisClient,
  LockLostError,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { args, say } from "../child.ts";
import { allClients } from "../clients.ts";
import { stall } from "../stall.ts";
import { until } from "../until.ts";

const [mode, name, url, key, ttl, checkList] = args;
const kind = allClients.find((kind) => kind.name === name)!;
const opened = await kind.open(url);
const pause = (ms: number) => new Promise((done) => setTimeout(done, ms));
let renewals = 0;
const observed = redis(opened.client as IoredisClient, {
  onEvent: ({ type }) => {
    if (type === "extended") renewals++;
  },
});

/** Every way to ask a lock, and nobody else, whether it is held. */
function checksOf(lock: DistributedLock): Record<string, () => boolean> {
  // As handed out while it was held.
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

/** Looks again and again until it is lost, and tells when it last was not. */
async function watch(lock: DistributedLock, check: string): Promise<void> {
  const checks = checksOf(lock);
  const isHeld = checks[check];
  say({ type: `held, ${check}` });
  let lastHeld = 0;
  for (let at = Date.now(); isHeld(); at = Date.now()) {
    lastHeld = at;
    await pause(1);
  }
  reportLoss(lock, check, checks, lastHeld);
}

/** Does nothing but one thing until the other process says a word. */
async function block(lock: DistributedLock, check: string): Promise<void> {
  const checks = checksOf(lock);
  // The first lease is over then, and no renewal is under way.
  await until("the lease has been renewed four times", () => renewals >= 4);
  say({ type: "blocked", isAcquired: lock.isAcquired() });
  // Said and sent, long before the next renewal is due.
  await pause(20);
  for (const byte = Buffer.alloc(1);;) {
    try {
      if (readSync(0, byte) > 0) break;
    } catch {
      // EAGAIN: nothing there yet.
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

/** Holds a lock of its own for one way to look at it. */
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
// With its client closed the process ends by itself: nothing of ours is left.
await opened.close();
