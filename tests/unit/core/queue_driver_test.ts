/** What callers who wait in one process can rely on, whatever the server does. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  forceRelease,
  inspectLock,
  LockBackendError,
  type LockOptions,
  type QueueListener,
  type QueueRequest,
  type ServerQueue,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

const TTL = 60;
/** The most that one lost message may cost. */
const LOST_MS = 1_500;

const never = () => new Promise<never>(() => {});

/** A server of its own, of which a test may replace what it does. */
function start() {
  const clock = new FakeClock();
  const on = memory({ clock });
  const queue = on.queue!;
  /** Waits for `k`, in an order that no hand-off inside the process changes. */
  const wait = (options: LockOptions = {}) => {
    const waiting = acquireLock(on, "k", {
      ...{ ttl: TTL, waitMs: 30_000, localTurns: 0, ...options },
      throwOnFail: true,
    });
    waiting.catch(() => {});
    return waiting;
  };
  return { clock, on, queue, wait };
}

/** The outcome of `waiting`, if there is one by now. */
function outcomeOf<T>(waiting: Promise<T>): Promise<T | Error | undefined> {
  const outcome = waiting.catch((error: Error) => error);
  return Promise.race([outcome, settle().then(() => undefined)]);
}

/** The lock that `waiting` got without any more time going by. */
async function held(
  waiting: Promise<DistributedLock>,
): Promise<DistributedLock> {
  const lock = await outcomeOf(waiting);
  assertInstanceOf(lock, DistributedLock, "it still waits");
  lock.assertHeld();
  return lock;
}

/** Replaces a method of `object` by one that `instead` makes of it. */
function replace<T extends object, Name extends keyof T>(
  object: T,
  name: Name,
  instead: (method: T[Name]) => T[Name],
): () => void {
  const method = object[name];
  const bound = (method as (...args: unknown[]) => unknown).bind(object);
  object[name] = instead(bound as T[Name]);
  return () => void (object[name] = method);
}

/** Has the server lose notifications, and gives what its process is told by. */
function intercept(
  queue: ServerQueue,
  isLost: (deliver: () => void) => boolean,
): () => QueueListener {
  let listener: QueueListener | undefined;
  replace(queue, "subscribe", (subscribe) => (real) => {
    listener = real;
    return subscribe({
      onNotified: (notification) => {
        const deliver = () => real.onNotified(notification);
        if (!isLost(deliver)) deliver();
      },
      onForceReleased: (owner) => real.onForceReleased(owner),
      onResync: (owner) => real.onResync(owner),
      onDisconnected: (reason) => real.onDisconnected(reason),
      onClosed: () => real.onClosed(),
    });
  });
  return () => listener!;
}

test("a waiter whose machine has slept does not believe an old notification", async () => {
  const { clock, on, queue, wait } = start();
  const late: (() => void)[] = [];
  intercept(queue, (deliver) => late.push(deliver) > 0);
  const holder = await acquireLock(on, "k");
  const waiting = wait();
  await clock.advance(100);
  await holder.release();
  await settle();
  // Its lease runs out, and another process takes the lock.
  clock.suspend(2 * TTL * 1_000);
  await on.forceRelease!("k");
  const next = await acquireLock(on, "k");
  late[0]();
  assertEquals(await outcomeOf(waiting), undefined);
  await next.release();
  await clock.advance(LOST_MS);
  await (await held(waiting)).release();
});

for (const isTaken of [false, true]) {
  const what = isTaken ? "refused" : "granted";
  test(`waiters that come during a first attempt, which is ${what}, stay behind it`, async () => {
    const { clock, on, wait } = start();
    const holder = isTaken ? await acquireLock(on, "k") : undefined;
    // It takes 2 ms there, and 2 ms back.
    const pass = () => new Promise<void>((go) => void clock.setTimer(go, 2));
    replace(on, "tryAcquire", (tryAcquire) => async (claim) => {
      await pass();
      const answer = await tryAcquire(claim);
      await pass();
      return answer;
    });
    const order: string[] = [];
    const come = async (label: string, options: LockOptions = {}) => {
      const lock = await wait({ label, ...options });
      order.push(label);
      await lock.release();
    };
    const all = [come("a")];
    await clock.advance(1);
    all.push(come("b"), come("c", { localTurns: 16 }));
    // Free after the refusal, and before anybody has heard of it.
    await clock.advance(2);
    await holder?.release();
    all.push(come("d"));
    await clock.advance(LOST_MS);
    await Promise.all(all);
    assertEquals(order, ["a", "b", "c", "d"]);
  });
}

test("who waits goes on after the subscription and the connection were lost", async () => {
  const { clock, on, queue, wait } = start();
  const listener = intercept(queue, () => false);
  const holder = await acquireLock(on, "k");
  const waiting = wait();
  await settle();
  const reconnect = replace(queue, "enqueue", () => () => {
    const error = new LockBackendError("k", "no answer from the server");
    return Promise.reject(error);
  });
  const { inbox } = queue;
  Object.assign(queue, { inbox: undefined });
  listener().onDisconnected(new Error("cut"));
  await clock.advance(2_000);
  assertEquals(await outcomeOf(waiting), undefined);
  reconnect();
  Object.assign(queue, { inbox });
  listener().onResync();
  await holder.release();
  await clock.advance(LOST_MS);
  await held(waiting);
});

test("a grant that came while the process was blocked comes before the end of waitMs", async () => {
  const { clock, on, queue, wait } = start();
  const unread: (() => void)[] = [];
  intercept(queue, (deliver) => unread.push(deliver) > 0);
  const holder = await acquireLock(on, "k");
  const waiting = wait({ waitMs: 1_000 });
  await settle();
  await holder.release();
  clock.stall(1_000);
  // The event loop runs what is overdue, and then reads what has arrived.
  for (const deliver of unread) clock.setTimer(deliver, 0);
  await clock.advance(1);
  await (await held(waiting)).release();
});

test("a lock that is granted to a request that is over is released", async () => {
  const { on, queue, wait } = start();
  const listener = intercept(queue, () => false);
  const requests: QueueRequest[] = [];
  replace(queue, "enqueue", (enqueue) => (asked) => {
    requests.push(...asked);
    return enqueue(asked);
  });
  const holder = await acquireLock(on, "k");
  const leave = (options: LockOptions) => {
    const leaving = new AbortController();
    const left = wait({ ...options, signal: leaving.signal });
    return async () => {
      leaving.abort(new Error("enough"));
      assertInstanceOf(await outcomeOf(left), Error);
    };
  };
  const withdraw = leave({});
  // These two share a request, which is replaced as the second wants another lease.
  const replaceIt = leave({ localTurns: 9 });
  const served = wait({ localTurns: 9, ttl: TTL / 2 });
  await settle();
  await withdraw();
  await replaceIt();
  await holder.release();
  await (await held(served)).release();
  assertEquals(requests.length, 3);
  // The next primary does not know how they ended.
  for (const { key, owner } of requests) {
    await on.tryAcquire({ key, owner, ttlMs: TTL * 1_000 });
    const notification = { type: "notified", owner, serverTime: 7 } as const;
    listener().onNotified({ ...notification, leftMs: TTL * 1_000 });
    await settle();
    assert(!(await inspectLock(on, "k")).held, owner);
  }
});

test("a question without an answer delays nobody else", async () => {
  const { clock, on, queue, wait } = start();
  const holder = await acquireLock(on, "k");
  const restore = replace(queue, "enqueue", () => never);
  const lost = wait({ waitMs: 500 });
  await settle();
  restore();
  const next = wait();
  const other = acquireLock(on, "another key", { waitMs: 30_000 });
  await held(other);
  await holder.release();
  await (await held(next)).release();
  await clock.advance(500);
  assertInstanceOf(await outcomeOf(lost), Error);
});

test("all who begin to wait in one moment ask in one command", async () => {
  const { on, queue, wait } = start();
  const keys = Array.from({ length: 100 }, (_, i) => `key ${i}`);
  await acquireLock(on, keys);
  await acquireLock(on, "k");
  // Subscribed by then: the first waiter of a process makes an attempt by itself.
  const controller = new AbortController();
  const { signal } = controller;
  wait({ signal });
  await settle();
  const sizes: number[] = [];
  replace(queue, "enqueue", (enqueue) => (requests) => {
    sizes.push(requests.length);
    return enqueue(requests);
  });
  const all = keys.map((key) =>
    acquireLock(on, key, { waitMs: 9_000, signal })
  );
  await settle();
  assertEquals(sizes, [100]);
  controller.abort();
  await Promise.allSettled(all);
});

test("waiters that came one by one come to ask in one command", async () => {
  const { clock, on, queue } = start();
  const controller = new AbortController();
  const { signal } = controller;
  const all: Promise<unknown>[] = [];
  for (let i = 0; i < 8; i++) {
    await acquireLock(on, `key ${i}`, { ttl: 600 });
    all.push(acquireLock(on, `key ${i}`, { waitMs: Infinity, signal }));
    await clock.advance(310);
  }
  await clock.advance(5_000);
  let commands = 0;
  replace(queue, "enqueue", (enqueue) => (requests) => {
    commands++;
    return enqueue(requests);
  });
  await clock.advance(12_000);
  assert(commands > 5 && commands <= 10, `${commands} in ten periods`);
  controller.abort();
  await Promise.allSettled(all);
});

test("a request that another has replaced is forgotten", async () => {
  const { on, queue, wait } = start();
  const listener = intercept(queue, () => false);
  await acquireLock(on, "k");
  const asked: QueueRequest[] = [];
  replace(queue, "enqueue", (enqueue) => (requests) => {
    asked.push(...requests);
    return enqueue(requests);
  });
  const controller = new AbortController();
  const { signal } = controller;
  wait({ localTurns: 16, ttl: 30, signal });
  await settle();
  wait({ localTurns: 16, ttl: 60 });
  controller.abort();
  await settle();
  const [former, next, ...others] = asked;
  assertEquals([next.replaces?.owner, others], [former.owner, []]);
  listener().onResync(former.owner);
  await settle();
  assertEquals(asked.length, 2, "it still leads to the queue");
  listener().onResync(next.owner);
  await settle();
  assertEquals(asked.length, 3);
});

test("a lost notification costs a second and a half at most", async () => {
  const { clock, on, queue, wait } = start();
  let lost = 0;
  intercept(queue, () => lost++ === 0);
  const holder = await acquireLock(on, "k");
  const waiting = wait();
  await settle();
  await holder.release();
  assertEquals([lost, await outcomeOf(waiting)], [1, undefined]);
  await clock.advance(LOST_MS);
  await held(waiting);
});

test("a lost notification is made up for in a wait that is shorter than that", async () => {
  const { clock, on, queue, wait } = start();
  intercept(queue, () => true);
  const holder = await acquireLock(on, "k");
  const waiting = wait({ waitMs: 400 });
  await settle();
  await holder.release();
  await clock.advance(399);
  await (await held(waiting)).release();
});

test("a notification that overtakes the answer to the question counts", async () => {
  const { clock, on, queue, wait } = start();
  const holder = await acquireLock(on, "k");
  let answer = () => {};
  replace(queue, "enqueue", (enqueue) => async (requests) => {
    const answers = await enqueue(requests);
    await new Promise<void>((go) => answer = go);
    return answers;
  });
  const waiting = wait();
  await settle();
  await clock.advance(800);
  await holder.release();
  const lock = await held(waiting);
  // It may have begun with the question, as far as this process can tell.
  assert(lock.remainingMs <= TTL * 1_000 - 800, `${lock.remainingMs} ms`);
  answer();
  await settle();
  lock.assertHeld();
  assertEquals(await lock.release(), true);
  assertEquals((await inspectLock(on, "k")).held, false);
});

test("a process is subscribed before it asks for a place in the queue", async () => {
  const { clock, on, queue, wait } = start();
  replace(queue, "subscribe", (subscribe) => async (listener) => {
    await new Promise<void>((go) => void clock.setTimer(go, 5));
    await subscribe(listener);
  });
  const holder = await acquireLock(on, "k");
  const waiting = wait();
  await clock.advance(2);
  // It could be granted now, and not be told.
  await holder.release();
  await clock.advance(5);
  await held(waiting);
});

test("after a release that failed, all who wait for the key ask at once", async () => {
  const { queue, wait } = start();
  intercept(queue, () => true);
  const holder = await wait();
  const waiting = wait();
  await settle();
  replace(queue, "release", (release) => async (...args) => {
    await release(...args);
    throw new LockBackendError("k", "the connection was cut");
  });
  await holder.release().catch(() => {});
  await held(waiting);
});

test("a waiter that wants a fencing token has its own, whoever else waits here", async () => {
  const { on, wait } = start();
  const holder = await acquireLock(on, "k");
  const plain = wait({ localTurns: 16 });
  const fenced = [1, 2].map(() => wait({ localTurns: 16, fencing: true }));
  await settle();
  await holder.release();
  await (await held(plain)).release();
  const tokens: number[] = [];
  for (const waiting of fenced) {
    const lock = await held(waiting);
    tokens.push(lock.fencingToken!);
    await lock.release();
  }
  assert(tokens[0] < tokens[1], `${tokens}`);
});

/** What can get lost, on which object, and how long that may take. */
const LOSSES = [
  ["an attempt", "tryAcquire", 2 * LOST_MS],
  ["a question", "enqueue", 2 * LOST_MS],
  ["a release", "release", LOST_MS],
] as const;

for (const [what, name, limitMs] of LOSSES) {
  for (const isDone of [false, true]) {
    test(`${what} ${isDone ? "whose answer is" : "that is"} lost costs a bounded delay`, async () => {
      const { clock, on, queue, wait } = start();
      let isLost = false;
      const lose = <Args extends unknown[], T>(
        send: (...args: Args) => Promise<T>,
      ) =>
      (...args: Args): Promise<T> => {
        if (isLost) return send(...args);
        isLost = true;
        if (isDone) void send(...args);
        return never();
      };
      // What is never released ends soon by itself.
      const options = { ttl: 1, waitMs: Infinity };
      const before = name === "tryAcquire" ? undefined : await wait(options);
      if (name === "tryAcquire") replace(on, name, lose);
      if (name === "enqueue") replace(queue, name, lose);
      let served = 0;
      for (const waiting of [wait(options), wait(options)]) {
        void waiting.then(async (lock) => {
          served++;
          assert(await lock.release());
        });
      }
      await settle();
      if (name === "release") replace(queue, name, lose);
      void before?.release();
      await clock.advance(limitMs);
      assertEquals([isLost, served], [true, 2]);
    });
  }
}

test("waiters fail at once when the client is closed, and later ones don't", async () => {
  const { clock, on, queue, wait } = start();
  const listener = intercept(queue, () => false);
  const holder = await acquireLock(on, "k", { ttl: TTL });
  const all = [wait(), wait({ waitMs: Infinity }), wait({ localTurns: 16 })];
  await settle();
  listener().onClosed();
  for (const waiting of all) {
    const error = await outcomeOf(waiting);
    assertInstanceOf(error, LockBackendError);
    assertEquals(error.message, 'Cannot wait for "k": the client was closed');
  }
  assertEquals((await inspectLock(on, "k")).waiting, 0);
  const next = wait();
  await clock.advance(100);
  await holder.release();
  await held(next);
});

test("a failure that has passed is not what a waiter is told in the end", async () => {
  for (const reply of [undefined, "LOADING"]) {
    const { clock, on, queue, wait } = start();
    await acquireLock(on, "k", { ttl: TTL });
    const waiting = wait({ waitMs: 10_000, throwOnFail: false });
    await settle();
    let failures = 0;
    replace(queue, "enqueue", (enqueue) => (requests) => {
      if (failures++ > 2) return enqueue(requests);
      return Promise.reject(new LockBackendError("k", "no", undefined, reply));
    });
    await clock.advance(5_000);
    assert(failures > 3, `${failures} questions`);
    assertEquals(await outcomeOf(waiting), undefined);
    await clock.advance(5_000);
    const refusal = await outcomeOf(waiting);
    assertEquals((refusal as Error).name, "LockNotAcquiredError");
  }
});

test("a failure that asking again can't change is told at once", async () => {
  const { on, queue, wait } = start();
  await acquireLock(on, "k", { ttl: TTL });
  const error = new LockBackendError("k", "no", undefined, "NOPERM");
  replace(queue, "enqueue", () => () => Promise.reject(error));
  assertStrictEquals(await outcomeOf(wait({ waitMs: Infinity })), error);
});

test("a holder that waited is told at once of a release by force", async () => {
  const { on, wait } = start();
  const holder = await acquireLock(on, "k");
  const waiting = wait();
  await settle();
  await holder.release();
  const lock = await held(waiting);
  const { signal } = lock;
  const next = wait();
  await settle();
  assert(await forceRelease(on, "k"));
  assertEquals([signal.aborted, signal.reason.reason], [true, "deleted"]);
  await held(next);
});

test("without a subscription waiters ask, and subscribe as soon as they can", async () => {
  const { clock, on, queue: real, wait } = start();
  let attempts = 0;
  let isAllowed = false;
  const asked: { at: number; owner: string }[] = [];
  const queue: ServerQueue = {
    get inbox() {
      return isAllowed ? real.inbox : undefined;
    },
    get isSubscribed() {
      return isAllowed && real.isSubscribed;
    },
    subscribe(listener) {
      attempts++;
      return isAllowed ? real.subscribe(listener) : Promise.resolve();
    },
    enqueue(requests) {
      asked.push({ at: clock.now(), owner: requests[0].owner });
      return real.enqueue(requests);
    },
    release: (hold, next) => real.release(hold, next),
    withdraw: (request) => real.withdraw(request),
  };
  Object.defineProperty(on, "queue", { value: queue });
  const holder = await acquireLock(on, "k", { ttl: 600 });
  const waiting = wait({ waitMs: Infinity });
  await clock.advance(2_000);
  assert(asked.length > 10, `${asked.length} questions`);
  assert(attempts > 1, "it does not try to subscribe again");
  await holder.release();
  await clock.advance(250);
  const lock = await held(waiting);

  const next = wait({ waitMs: Infinity });
  await clock.advance(1_000);
  isAllowed = true;
  await clock.advance(1_000);
  const before = asked.length;
  await clock.advance(6_000);
  assert(asked.length - before <= 6, `${asked.length - before} questions`);
  await lock.release();
  await held(next);
});

for (const isTaken of [false, true]) {
  const what = isTaken ? "that it is taken" : "the lock";
  test(`however little its patience, a waiter is told ${what} by the first answer`, async () => {
    const { clock, on, wait } = start();
    if (isTaken) await acquireLock(on, "k", { ttl: TTL });
    replace(on, "tryAcquire", (tryAcquire) => async (claim) => {
      await new Promise<void>((go) => void clock.setTimer(go, 1_000));
      return await tryAcquire(claim);
    });
    const waiting = wait({ waitMs: 1 });
    await clock.advance(999);
    assertEquals(await outcomeOf(waiting), undefined);
    await clock.advance(10);
    if (!isTaken) return void await held(waiting);
    const refusal = await outcomeOf(waiting);
    assertEquals((refusal as Error).name, "LockNotAcquiredError");
  });
}

test("a server that says nothing has told nobody that the lock is taken", async () => {
  const { clock, on, queue, wait } = start();
  replace(on, "tryAcquire", () => never);
  replace(queue, "enqueue", () => never);
  const all = [{}, { label: "b" }, { localTurns: 16 }, { fencing: true }]
    .map((options, i) => wait({ waitMs: 200 + 100 * i, ...options }));
  await clock.advance(5_500);
  for (const waiting of all) {
    assertInstanceOf(await outcomeOf(waiting), LockBackendError);
  }
});

test("a backend that throws where it should reject leaves nobody waiting", async () => {
  const { on, wait } = start();
  const broken = new Error("broken");
  const restore = replace(on as Backend, "tryAcquire", () => () => {
    throw broken;
  });
  for (let times = 0; times < 2; times++) {
    assertStrictEquals(await outcomeOf(wait({ waitMs: Infinity })), broken);
  }
  restore();
  await held(wait());
});

test("a queue that throws where it should reject leaves nobody waiting", async () => {
  const { clock, on, queue, wait } = start();
  const broken = () => {
    throw new Error("broken");
  };
  const holder = await acquireLock(on, "k");
  let restore = replace(queue, "enqueue", () => broken);
  const unlucky = wait({ waitMs: 500 });
  await clock.advance(500);
  assertInstanceOf(await outcomeOf(unlucky), LockBackendError);
  restore();
  const waiting = wait();
  await settle();
  await holder.release();
  const lock = await held(waiting);
  restore = replace(queue, "release", () => broken);
  const next = wait();
  await settle();
  assertInstanceOf(await outcomeOf(lock.release()), Error);
  restore();
  await lock.release();
  await held(next);
  assertEquals(clock.pending, 0);
});

test("a subscription that was lost while a lock was held ends after its release", async () => {
  const { clock, on, queue, wait } = start();
  let isOpen = false;
  let isLost = false;
  Object.defineProperties(queue, {
    isOpen: { get: () => isOpen },
    isSubscribed: { get: () => isOpen && !isLost },
  });
  queue.subscribe = () => Promise.resolve(void (isOpen = true));
  queue.unsubscribe = () => void (isOpen = false);
  let lock = await acquireLock(on, "k", { ttl: TTL });
  // Somebody waits often.
  for (let i = 0; i < 3; i++) {
    const waiting = wait();
    await clock.advance(1);
    await lock.release();
    await clock.advance(LOST_MS);
    lock = await held(waiting);
  }
  isLost = true;
  await clock.advance(2_000);
  isLost = false;
  assert(isOpen);
  await lock.release();
  await clock.advance(2_000);
  assert(!isOpen, "it is still subscribed");
});

test("a notification that comes during the release does not overtake it", async () => {
  const { clock, on, queue, wait } = start();
  let notify = () => {};
  intercept(queue, (deliver) => (notify = deliver, true));
  const holder = await acquireLock(on, "k", { ttl: TTL });
  const waiting = wait();
  await settle();
  await holder.release();
  await clock.advance(LOST_MS);
  const lock = await held(waiting);
  // Another waiter keeps the process subscribed.
  await acquireLock(on, "other", { ttl: TTL });
  const other = acquireLock(on, "other", { waitMs: 100, throwOnFail: false });
  // As by another connection of a pool.
  replace(queue, "release", (release) => async (...args) => {
    await settle();
    return await release(...args);
  });
  const releasing = lock.release();
  notify();
  assertEquals(await releasing, true);
  await Promise.all([other, clock.advance(200)]);
});

for (const idleMs of [0, 10_500]) {
  test(`a new call outlasts a cut just after a ${idleMs ? "renewal" : "grant"}`, async () => {
    const { clock, on, queue, wait } = start();
    const other = await acquireLock(on, "other", { ttl: 30, autoExtend: true });
    await clock.advance(idleMs);
    const cut = () => () => Promise.reject(new LockBackendError("k", "cut"));
    const undo = [
      replace(on, "tryAcquire", cut),
      replace(queue, "enqueue", cut),
    ];
    const waiting = wait();
    await settle();
    for (const restore of undo) restore();
    await clock.advance(200);
    await (await held(waiting)).release();
    await other.release();
  });
}

/** Lets the subscription of `queue` end, as that of a real server does. */
function letUnsubscribe(queue: ServerQueue): () => boolean {
  queue.unsubscribe = () => void Object.assign(queue, { isSubscribed: false });
  return () => queue.isSubscribed;
}

test("a request that is over is also given back under a later subscription", async () => {
  const { clock, on, queue, wait } = start();
  const listener = intercept(queue, () => false);
  const isOpen = letUnsubscribe(queue);
  const requests: QueueRequest[] = [];
  replace(queue, "enqueue", (enqueue) => (asked) => {
    requests.push(...asked);
    return enqueue(asked);
  });
  await acquireLock(on, "k", { ttl: TTL });
  wait({ waitMs: 100 });
  await clock.advance(3_000);
  assert(!isOpen());
  const waiting = wait();
  await settle();
  // The next primary does not know how the first has ended.
  const [{ owner }] = requests;
  const discarded: string[] = [];
  on.discard = (claim) => void discarded.push(claim.owner);
  const notification = { type: "notified", owner, serverTime: 7 } as const;
  listener().onNotified({ ...notification, leftMs: TTL * 1_000 });
  assertEquals(discarded, [owner]);
  await forceRelease(on, "k");
  await (await held(waiting)).release();
});

test("a release does not look at all other locks that were waited for", async () => {
  const { clock, on, queue } = start();
  const isOpen = letUnsubscribe(queue);
  const keys = Array.from({ length: 200 }, (_, i) => `k${i}`);
  const holders = await Promise.all(keys.map((key) => acquireLock(on, key)));
  const all = keys.map((key) => acquireLock(on, key, { waitMs: 9_000 }));
  await settle();
  await Promise.all(holders.map((lock) => lock.release()));
  const locks = await Promise.all(all);
  let looks = 0;
  replace(clock, "now", (now) => () => (looks++, now()));
  await Promise.all(locks.map((lock) => lock.release()));
  assert(looks < 25 * keys.length, `${looks} looks at the clock`);
  assert(!isOpen(), "it is still subscribed");
});
