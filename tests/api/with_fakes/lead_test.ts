/** `lead()` continues after transient failures, and steps down when it is cancelled. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertMatch,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";
import { getEventListeners } from "node:events";
import { runInNewContext } from "node:vm";

import {
  acquireLock,
  DistributedLock,
  forceRelease,
  lead,
  LockBackendError,
  LockLostError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { connectTo, memory } from "@dreamer/utils/lock/memory";
import { aborted } from "../../support/aborted.ts";
import { neverCalled, wrong } from "../../support/errors.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { minimalBackend } from "../../../examples/minimal_backend.ts";
import { recordWarnings } from "../../support/recorded_warnings.ts";
import { stub } from "../../support/stub.ts";
import { test } from "../../support/test.ts";

test("lead() continues if its first grant comes too late", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const leading = lead(on, "k", () => "led", { ttl: 1 }).catch(String);
  clock.stall(2_000);
  await clock.advance(3_000);
  assertEquals(await leading, "led");
});

test("lead() rejects if every grant comes too late", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const tryAcquire = on.tryAcquire.bind(on);
  on.tryAcquire = (claim) => (clock.stall(2_000), tryAcquire(claim));
  for (const waitForServer of [false, true]) {
    let outcome: unknown;
    lead(on, "k", () => {}, { ttl: 1, waitForServer }).catch((error) =>
      outcome = error
    );
    await clock.advance(20_000);
    assertInstanceOf(outcome, LockBackendError);
  }
});

/** Returns a backend whose attempts get no reply. */
function unresponsive(clock: FakeClock) {
  const tryAcquire = () => new Promise<never>(() => {});
  return stub(minimalBackend(clock), { tryAcquire });
}

test("with waitForServer, lead() warns only once in a long outage", async () => {
  using warnings = recordWarnings();
  const clock = new FakeClock();
  const on = unresponsive(clock);
  const leading = lead(on, "k", () => "led", { waitForServer: true });
  await clock.advance(600_000);
  stub(on, minimalBackend(clock));
  await clock.advance(60_000);
  assertEquals([await leading, warnings.all.length], ["led", 1]);
});

test("with waitForServer, releaseAll() ends lead() before its attempt times out", async () => {
  const clock = new FakeClock();
  const on = unresponsive(clock);
  let outcome: unknown = "pending";
  lead(on, "k", () => {}, { waitForServer: true }).then((it) => outcome = it);
  await Promise.all([releaseAll(on), clock.advance(2_100)]);
  assertEquals(outcome, undefined);
});

test("with waitForServer, lead() still rejects with a wrong password", async () => {
  const on = memory({ clock: new FakeClock() });
  const denied = new LockBackendError("k", "denied", undefined, "WRONGPASS");
  on.tryAcquire = () => Promise.reject(denied);
  const leading = lead(on, "k", neverCalled, { waitForServer: true })
    .catch((error) => error);
  assertStrictEquals(await Promise.race([leading, settle()]), denied);
});

test("lead() rejects an invalid key or function before it sends anything", async () => {
  const on = stub(memory(), { tryAcquire: neverCalled });
  await assertRejects(() => lead(on, "", neverCalled), Error, "key must");
  const call = () => lead(on, "k", wrong(Promise.resolve()));
  await assertRejects(call, TypeError, "fn must be a function");
});

test("lead() rejects a waitForServer that is not a boolean", async () => {
  const options = { waitForServer: "false" as never };
  const call = () => lead(memory(), "k", () => {}, options);
  await assertRejects(call, TypeError, "waitForServer must be a boolean");
});

test("lead() continues if its server refuses writes and then goes down", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const { tryAcquire, queue } = on;
  const { enqueue } = queue!;
  let calls = 0;
  on.tryAcquire = queue!.enqueue = () => {
    const reply = calls++ === 0 ? "READONLY" : undefined;
    return Promise.reject<never>(
      new LockBackendError("k", "failed", undefined, reply),
    );
  };
  const leading = lead(on, "k", () => "led").catch(String);
  await clock.advance(3_000);
  on.tryAcquire = tryAcquire;
  queue!.enqueue = enqueue;
  await clock.advance(10_000);
  assertEquals(await leading, "led");
});

test("lead() continues if the server becomes full, but rejects if it is full from the start", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const { tryAcquire, queue } = on;
  const { enqueue } = queue!;
  const full = new LockBackendError("k", "failed", undefined, "OOM");
  let terms = 0;
  const leading = lead(on, "k", () => {
    if (++terms > 1) return "led";
    on.tryAcquire = queue!.enqueue = () => Promise.reject<never>(full);
    throw new LockLostError("k", "taken");
  }).catch(String);
  await clock.advance(5_000);
  assertEquals(await lead(on, "k", () => {}).catch((error) => error), full);
  on.tryAcquire = tryAcquire;
  queue!.enqueue = enqueue;
  await clock.advance(5_000);
  assertEquals(await leading, "led");
});

test("lead() rejects if its client is closed or loses its permissions while it waits", async () => {
  for (const isClosed of [true, false]) {
    const clock = new FakeClock();
    const on = memory({ clock });
    await acquireLock(on, "k");
    let outcome: unknown;
    lead(on, "k", neverCalled).catch((error) => outcome = error);
    await settle();
    on.isClosed = () => isClosed;
    const reply = isClosed ? undefined : "NOPERM";
    on.tryAcquire = on.queue!.enqueue = () =>
      Promise.reject<never>(
        new LockBackendError("k", "failed", undefined, reply),
      );
    await clock.advance(10_000);
    assertInstanceOf(outcome, LockBackendError);
  }
});

test("lead() pauses if its callback throws LockLostError while the lock is held", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const begunAt: number[] = [];
  const leading = lead(on, "k", () => {
    if (begunAt.push(clock.now()) < 3) throw new LockLostError("k", "taken");
  });
  await clock.advance(5_000);
  await leading;
  assertEquals(begunAt, [0, 1_000, 2_000]);
});

test("lead() warns once if its callback keeps reporting a loss of a lock that is held", async () => {
  using warnings = recordWarnings();
  const clock = new FakeClock();
  let terms = 0;
  const leading = lead(memory({ clock }), "k", () => {
    if (++terms > 600) return;
    throw new LockLostError("k", "taken", undefined, "it is elsewhere");
  });
  await clock.advance(600_000);
  await leading;
  assertEquals(warnings.all.length, 1);
  assertMatch(warnings.all[0], /lead\(\) will call .* it is elsewhere/);
});

test("lead() doesn't warn if its callback is the first to notice a real loss", async () => {
  using warnings = recordWarnings();
  const clock = new FakeClock();
  const on = memory({ clock });
  let terms = 0;
  const leading = lead(on, "k", async ({ signal }) => {
    if (++terms > 1) return "led";
    await forceRelease(connectTo(on), "k");
    assertEquals(signal.aborted, false);
    throw new LockLostError("k", "taken");
  });
  await clock.advance(60_000);
  assertEquals([await leading, warnings.all], ["led", []]);
});

test("lead() rejects if its callback loses another lock, and doesn't call it again", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  let terms = 0;
  const leading = lead(on, "k", async () => {
    if (++terms > 1) return;
    await withLock(on, "other", () => forceRelease(on, "other"));
  }).catch((error) => error);
  await clock.advance(5_000);
  const error = await leading;
  assertInstanceOf(error, LockLostError);
  assertEquals([error.key, terms], ["other", 1]);
});

test("lead() resolves if its signal aborts while it waits for its turn", async () => {
  const on = memory({ clock: new FakeClock() });
  await acquireLock(on, "k");
  const end = new AbortController();
  const leading = lead(on, "k", neverCalled, { signal: end.signal });
  await settle();
  end.abort();
  assertEquals(await leading, undefined);
});

test("lead() ends if its signal aborts just as the lock is granted", async () => {
  const end = new AbortController();
  const on = memory({
    clock: new FakeClock(),
    onEvent: ({ type }) => type === "acquired" && end.abort(),
  });
  const leading = lead(on, "k", ({ signal }) => aborted(signal), {
    signal: end.signal,
  }).then(() => "ended");
  assertEquals(await Promise.race([leading, settle()]), "ended");
});

test("lead() leaves no listener on its signal", async () => {
  const { signal } = new AbortController();
  const countListeners = () => getEventListeners(signal, "abort").length;
  const during = await lead(memory(), "k", countListeners, { signal });
  assertEquals([during, countListeners()], [1, 0]);
});

test("lead() steps down without a pause", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const end = new AbortController();
  const leading = lead(on, "k", ({ signal }) => {
    end.abort();
    signal.throwIfAborted();
  }, { signal: end.signal }).then(() => clock.now());
  await clock.advance(5_000);
  assertEquals(await leading, 0);
});

test("a leader that has acquired its lock again still steps down when it is cancelled", async () => {
  for (const abortsFirst of [false, true]) {
    const shutdown = new AbortController();
    const on = memory({ clock: new FakeClock() });
    const wasAborted = await lead(on, "k", async (lock) => {
      await lock.release();
      if (abortsFirst) shutdown.abort();
      assert(await lock.acquire());
      shutdown.abort();
      return lock.signal.aborted;
    }, { signal: shutdown.signal });
    assertEquals(wasAborted, true);
  }
});

/** Loses the first term, in which `fn` throws `errorFor(reason)`. Returns the outcome of `lead()`. */
async function outcomeAfterLoss(errorFor: (reason: unknown) => unknown) {
  const clock = new FakeClock();
  const on = memory({ clock });
  let terms = 0;
  const leading = lead(on, "k", async ({ signal }) => {
    if (++terms > 1) return "led again";
    await forceRelease(on, "k");
    await aborted(signal);
    throw errorFor(signal.reason);
  }, { ttl: 10 }).catch((error) => error);
  await clock.advance(20_000);
  return await leading;
}

const errorWith = (members: object) => Object.assign(new Error("x"), members);

const ABORTS: Record<string, (reason: unknown) => unknown> = {
  "its name": () => errorWith({ name: "CanceledError" }),
  "its class name": () => new class APIUserAbortError extends Error {}(),
  "its message, in a minified SDK": () => new Error("Request was aborted."),
  "its code": () => errorWith({ code: "ERR_CANCELED" }),
  "its cause": (cause) => new Error("the command failed", { cause }),
  "the name of its cause's cause": () =>
    errorWith({ cause: errorWith({ cause: { name: "AbortError" } }) }),
  "its name in another realm": () =>
    runInNewContext('Object.assign(new Error(), { name: "AbortError" })'),
};

for (const [how, errorFor] of Object.entries(ABORTS)) {
  test(`lead() continues after a loss if an error shows the abort by ${how}`, async () => {
    assertEquals(await outcomeAfterLoss(errorFor), "led again");
  });
}

test("lead() rejects with any other error after a loss", async () => {
  const circular = errorWith({});
  circular.cause = circular;
  for (
    const error of [new Error("cancel the order"), circular, "abort", null]
  ) {
    assertStrictEquals(await outcomeAfterLoss(() => error), error);
  }
});

test("lead() rejects with a timeout of axios, although its code contains ABORTED", async () => {
  const timeout = errorWith({ name: "AxiosError", code: "ECONNABORTED" });
  assertStrictEquals(await outcomeAfterLoss(() => timeout), timeout);
});

test("lead() rejects with an abort while its own signal has not aborted", async () => {
  const error = errorWith({ name: "AbortError" });
  const leading = lead(memory(), "k", () => Promise.reject(error));
  assertStrictEquals(await leading.catch((it) => it), error);
});

test("lead() resolves to the result of a function that has handed its lock over", async () => {
  const on = memory({ clock: new FakeClock() });
  const json = await lead(on, "k", (lock) => lock.handOver());
  assertEquals(await (await DistributedLock.resume(on, json!)).release(), true);
});
