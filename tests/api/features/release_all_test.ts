/** `releaseAll()` while work is still running, in memory, on Redis and on PostgreSQL. */
import { assert, assertEquals, assertMatch, assertRejects } from "@std/assert";
import { EventEmitter } from "node:events";

import {
  acquireLock,
  type Backend,
  inspectLock,
  lead,
  LockBackendError,
  LockLostError,
  once,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { shutdownContract, slowWork } from "../contracts/shutdown.ts";
import { inMemory } from "../contracts/wait_worlds.ts";
import { aborted } from "../../support/aborted.ts";
import { useBackends } from "../../support/backends.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { assertPending } from "../../support/pending.ts";
import { recordWarnings } from "../../support/recorded_warnings.ts";
import { test } from "../../support/test.ts";

const { onEachBackend, stores } = useBackends();

shutdownContract("memory", inMemory);

for (const { name, waitWorld } of stores) shutdownContract(name, waitWorld);

onEachBackend(
  "a run of once() that finishes within abortAfterMs is not repeated",
  async (here, there, key) => {
    const options = { keep: 60 };
    const work = slowWork();
    const running = once(here, key, work.run, options);
    await work.started();
    const releasing = releaseAll(here, { abortAfterMs: Infinity });
    work.finish();
    await Promise.all([releasing, running]);
    const result = await once(there, key, () => "again", options);
    assertEquals(result, "done");
  },
);

/** Sets up `memory()`, or a quorum of three, on a fake clock. */
function scene(isQuorum = false) {
  const clock = new FakeClock();
  const events = new Set<string>();
  const onEvent = ({ type }: { type: string }) => void events.add(type);
  const on: Backend = isQuorum
    ? redlock([1, 2, 3].map(() => memory({ clock })), { onEvent })
    : memory({ clock, onEvent });
  const isHeld = async (key = "k") => (await inspectLock(on, key)).held;
  return { clock, on, events, isHeld };
}

/** Returns the result of `promise`, or `undefined` if it is still pending. */
const peek = <T>(promise: Promise<T>) => Promise.race([promise, settle()]);

for (const isQuorum of [false, true]) {
  const name = isQuorum ? "quorum" : "memory";
  test(`${name}: the signal aborts after abortAfterMs, and the lock is still renewed`, async () => {
    const { clock, on, events, isHeld } = scene(isQuorum);
    const work = slowWork();
    const working = withLock(on, "k", work.run, { ttl: 10 });
    const { signal } = await work.started();
    const releasing = releaseAll(on, { abortAfterMs: 5_200 });
    await clock.advance(5_100);
    assertEquals(signal.aborted, false);
    await clock.advance(200);
    assert(signal.reason instanceof LockLostError);
    assertMatch(signal.reason.message, /told the work to stop/);
    await clock.advance(60_000);
    assert(await isHeld());
    await assertPending(releasing);
    work.finish();
    assertEquals(await working.catch((error) => error), signal.reason);
    assertEquals(await releasing, { released: 1, unanswered: 0, cancelled: 0 });
    assertEquals([...events], ["acquired", "extended", "released"]);
    await settle();
    assertEquals(clock.pending, 0);
  });
}

test("withLock() rejects if its function has stopped at the signal of another lock", async () => {
  const { clock, on } = scene();
  const shard = await acquireLock(on, "shard");
  const job = withLock(on, "job", () => aborted(shard.signal))
    .catch((error) => error).finally(() => shard.release());
  await settle();
  const releasing = releaseAll(on);
  await clock.advance(6_000);
  assert(await job instanceof LockLostError);
  await releasing;
});

test("with force, a lock is released while its function runs", async () => {
  const { on, events, isHeld } = scene();
  const work = slowWork();
  const working = withLock(on, "k", work.run);
  await work.started();
  await acquireLock(on, "handle", { graceMs: 5_000 });
  assertEquals((await releaseAll(on, { force: true })).released, 2);
  assertEquals([await isHeld(), events.has("lost")], [false, true]);
  work.finish();
  await assertRejects(() => working, LockLostError);
});

test("without options, releaseAll() lets a function and a handle finish their work", async () => {
  const { clock, on } = scene();
  const work = slowWork();
  const working = withLock(on, "k", work.run);
  await work.started();
  const lock = await acquireLock(on, "handle");
  const releasing = releaseAll(on);
  await clock.advance(4_000);
  work.finish();
  await lock[Symbol.asyncDispose]();
  assertEquals([await working, (await releasing).released], ["done", 2]);
});

test("releaseAll() waits for a slow function and warns about it, until a call with force", async () => {
  const { clock, on, isHeld } = scene();
  const work = slowWork();
  const working = withLock(on, "k", work.run, { ttl: 10 }).catch((it) => it);
  const { signal } = await work.started();
  const releasing = releaseAll(on);
  await clock.advance(5_100);
  assert(signal.aborted);
  assertEquals(await warningsOf(() => clock.advance(2_000)), []);
  // Docker kills the process after 10 seconds.
  const warnings = await warningsOf(() => clock.advance(2_000));
  assertMatch(warnings.join(), /^[^,]+ waiting for the holder of "k"/);
  assertEquals(await warningsOf(() => clock.advance(60_000)), []);
  assert(await isHeld());
  await assertPending(releasing);
  await releaseAll(on, { force: true });
  assertEquals([(await releasing).released, await isHeld()], [1, false]);
  work.finish();
  assert(await working instanceof LockLostError);
});

for (const options of [undefined, { abortAfterMs: 5_000 }]) {
  const how = options ? "with abortAfterMs" : "without options";
  test(`${how}, releaseAll() leaves a handle's lock to its holder, and waits only 2 seconds after the abort`, async () => {
    const { clock, on, isHeld } = scene();
    const lock = await acquireLock(on, "k");
    await acquireLock(on, "forgotten", { autoExtend: true });
    const releasing = releaseAll(on, options);
    await clock.advance(6_000);
    assertEquals([lock.signal.aborted, await isHeld()], [true, true]);
    await lock.release();
    const warnings = await warningsOf(() => clock.advance(1_100));
    const result = { released: 1, unanswered: 1, cancelled: 0 };
    assertEquals(await peek(releasing), result);
    assertMatch(warnings.join(), /could not release "forgotten"/);
    assert(await isHeld("forgotten"));
    await clock.advance(30_000);
    assertEquals(await isHeld("forgotten"), false);
  });
}

test("releaseAll() doesn't wait for the functions that await it, and they keep their locks", async () => {
  const on = memory();
  const keys = ["outer", "a", "b"];
  const areHeld = () =>
    Promise.all(keys.map(async (key) => (await inspectLock(on, key)).held));
  let meanwhile;
  await assertRejects(
    () =>
      withLock(on, keys[0], () =>
        withLock(on, keys.slice(1), async () => {
          await releaseAll(on);
          meanwhile = await areHeld();
        })),
    LockLostError,
  );
  assertEquals(meanwhile, [true, true, true]);
  assertEquals(await areHeld(), [false, false, false]);
});

test("releaseAll() waits for a function that has started it without awaiting it", async () => {
  const { clock, on } = scene();
  const work = slowWork();
  let releasing!: Promise<unknown>;
  const working = withLock(on, "k", (lock) => {
    releasing = releaseAll(on);
    return work.run(lock);
  }).catch(() => {});
  await work.started();
  await clock.advance(5_000);
  await assertPending(releasing);
  work.finish();
  await Promise.all([releasing, working]);
});

test("releaseAll() waits for no timer if the functions stop when their signals abort", async () => {
  const { on } = scene();
  const run = ({ signal }: { signal: AbortSignal }) => aborted(signal);
  const ended = Promise.allSettled([
    lead(on, "a", run),
    withLock(on, "b", run, { graceMs: 5_000 }),
  ]);
  await settle();
  assertEquals((await peek(releaseAll(on, { abortAfterMs: 0 })))?.released, 2);
  await ended;
});

test("releaseAll() waits until a handle is released or handed over", async () => {
  const { clock, on, isHeld } = scene();
  const [lock, other] = [
    await acquireLock(on, "k"),
    await acquireLock(on, "o"),
  ];
  const releasing = releaseAll(on);
  await clock.advance(4_000);
  other.handOver();
  await clock.advance(2_000);
  await assertPending(releasing);
  assertEquals([lock.signal.aborted, await isHeld()], [true, true]);
  await lock.release();
  assertEquals(await releasing, { released: 1, unanswered: 0, cancelled: 0 });
  assert(await isHeld("o"));
});

test("releaseAll() waits for an unreleased handle at most until its lease expires", async () => {
  const { clock, on, isHeld } = scene();
  await acquireLock(on, "k", { ttl: 10 });
  const releasing = releaseAll(on, { abortAfterMs: Infinity });
  await clock.advance(9_000);
  assert(await isHeld());
  await clock.advance(4_000);
  assertEquals((await peek(releasing))?.unanswered, 1);
});

test("an outage ends the wait for a function that hangs, and its loss is reported", async () => {
  const { clock, on, events } = scene();
  const work = slowWork();
  const working = withLock(on, "k", work.run, { ttl: 10 });
  await work.started();
  on.extend = () => Promise.reject(new LockBackendError("k", "closed"));
  const releasing = releaseAll(on, { abortAfterMs: 0 });
  await clock.advance(13_000);
  assertEquals((await releasing).unanswered, 1);
  assertEquals([events.has("lost"), clock.pending], [true, 0]);
  work.finish();
  await assertRejects(() => working, LockLostError);
});

test("lead() resolves if the shutdown ends an inner lock", async () => {
  const { on } = scene();
  const run = ({ signal }: { signal: AbortSignal }) => aborted(signal);
  const all = Promise.all([
    lead(on, "a", () => withLock(on, "held", run)),
    lead(on, "b", (it) => run(it).then(() => withLock(on, "refused", run))),
  ]);
  await settle();
  await releaseAll(on, { abortAfterMs: 0 });
  assertEquals(await all, [undefined, undefined]);
  await assertRejects(() => lead(on, "a", run), LockBackendError);
});

test("after releaseAll(), lead() still rejects with an error of its own function", async () => {
  const { on } = scene();
  const failure = new Error("The checkpoint was not saved");
  const leading = lead(on, "k", async ({ signal }) => {
    await aborted(signal);
    throw failure;
  }).catch((error) => error);
  await settle();
  await releaseAll(on, { abortAfterMs: 0 });
  assertEquals(await leading, failure);
});

test("lead() rejects if its function uses another client that has shut down", async () => {
  const { on } = scene();
  const other = memory();
  await releaseAll(other, { abortAfterMs: 0 });
  const leading = lead(on, "k", () => acquireLock(other, "inner"));
  await assertRejects(() => peek(leading), LockBackendError, "releaseAll()");
});

test("releaseAll() checks its options, and can be passed to map()", async () => {
  const on = memory();
  const lock = await acquireLock(on, "k");
  await assertRejects(() => releaseAll(on, { abortAfterMs: -1 }), RangeError);
  await assertRejects(() => releaseAll(on, { graceMs: 1 } as never), TypeError);
  const both = { force: true, abortAfterMs: 0 };
  await assertRejects(() => releaseAll(on, both), TypeError);
  assert(lock.isAcquired());
  const [{ released }] = await Promise.all([on].map(releaseAll));
  assertEquals(released, 1);
});

/** Returns the warnings that the process emits during `fn`. */
async function warningsOf(fn: () => Promise<unknown>) {
  using warnings = recordWarnings();
  await fn();
  return warnings.all;
}

test("releaseAll() ignores the further arguments of forEach() and map()", async () => {
  const all = [memory(), memory()];
  const locks = await Promise.all(all.map((on) => acquireLock(on, "k")));
  const warnings = await warningsOf(async () => {
    new Set([all[0]]).forEach(releaseAll);
    await releaseAll(all[1], null as never);
    await Promise.all([memory(), memory()].map(releaseAll));
    await releaseAll(memory(), 0 as never);
  });
  assertEquals(warnings, []);
  assertEquals(locks.map((lock) => lock.isAcquired()), [false, false]);
});

test("releaseAll() warns about a bare number in place of its options", async () => {
  const on = memory();
  const lock = await acquireLock(on, "k");
  const warnings = await warningsOf(() => releaseAll(on, 5_000 as never));
  assertEquals(lock.isAcquired(), false);
  assertEquals(warnings.length, 1);
  assert(warnings[0].includes("{ abortAfterMs: 5000 }"));
});

test("a time in place of the options of releaseAll() gives work longer, and never less", async () => {
  const times: [unknown, number][] = [
    [20_000, 20_000],
    [Temporal.Duration.from({ seconds: 20 }), 20_000],
    [143, 5_000], // the exit code after SIGTERM
  ];
  for (const [time, abortAfterMs] of times) {
    // This is a quorum, because `memory()` has a shorter default.
    const { clock, on } = scene(true);
    const lock = await acquireLock(on, "k", { ttl: 60 });
    await warningsOf(async () => {
      const releasing = releaseAll(on, time as never);
      await clock.advance(abortAfterMs - 100);
      assertEquals(lock.signal.aborted, false);
      await clock.advance(200);
      assertEquals(lock.signal.aborted, true);
      await lock.release();
      await releasing;
    });
  }
});

test("releaseAll() waits for the backend's clean-ups", async () => {
  const on = memory({ clock: new FakeClock() });
  let finish = () => {};
  on.waitForDiscards = () => new Promise<void>((resolve) => finish = resolve);
  const releasing = releaseAll(on);
  await assertPending(releasing);
  finish();
  await releasing;
});

test("releaseAll() doesn't refuse a duration in weeks", async () => {
  const week = Temporal.Duration.from({ weeks: 1 });
  const [warning] = await warningsOf(() => releaseAll(memory(), week as never));
  assertMatch(warning, /abortAfterMs: 604800000 /);
});

test("a bound releaseAll() ignores the event or error that a listener gets", async () => {
  const withCode = Object.assign(new Error("boom"), { code: "EPIPE" });
  const all = [new Event("abort"), withCode, new EventEmitter()];
  await Promise.all(all.map(async (given) => {
    const on = memory();
    await acquireLock(on, "k");
    const listener: (_: unknown) => unknown = releaseAll.bind(null, on);
    await listener(given);
    assertEquals((await inspectLock(on, "k")).held, false);
  }));
});

test("releaseAll() takes its options from any object that has abortAfterMs", async () => {
  class Options {
    abortAfterMs = -1;
  }
  await assertRejects(() => releaseAll(memory(), new Options()), RangeError);
  const bare = Object.assign(Object.create(null), new Options());
  await assertRejects(() => releaseAll(memory(), bare), RangeError);
  const unawaited = Promise.resolve({ abortAfterMs: 0 }) as never;
  await assertRejects(() => releaseAll(memory(), unawaited), TypeError);
});
