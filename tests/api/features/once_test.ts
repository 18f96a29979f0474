/** `once()` and `forgetResult()`, in memory, on Redis and on PostgreSQL. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertMatch,
  assertRejects,
} from "@std/assert";
import { AsyncLocalStorage } from "node:async_hooks";
import { once as nextEvent } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";

import {
  acquireLock,
  forceRelease,
  forgetResult,
  type LockEvent,
  LockLostError,
  once,
  type OnceOptions,
  redlock,
  releaseAll,
} from "@dreamer/utils/lock";
import { connectTo, memory } from "@dreamer/utils/lock/memory";
import { onceContract } from "../contracts/once.ts";
import { redisServerOf, useStores } from "../contracts/stores.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { neverCalled, wrong } from "../../support/errors.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { FakeTimers } from "../../support/time/fake_timers.ts";
import { countAlive } from "../../support/garbage.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { startRedis } from "../../support/redis/server.ts";
import { sleep } from "../../support/time/sleep.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const stores = useStores();

onceContract("memory", () => {
  const here = { on: memory() };
  return Promise.resolve({
    here,
    there: here,
    [Symbol.asyncDispose]: () => Promise.resolve(),
  });
});

for (const { name, waitWorld } of stores) onceContract(name, waitWorld);

test("a result expires after `keep` seconds", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  let runs = 0;
  const run = () => once(on, "k", () => ++runs, { keep: 60 });
  assertEquals([await run(), await run()], [1, 1]);
  await clock.advance(59_999);
  assertEquals(await run(), 1);
  await clock.advance(1);
  assertEquals(await run(), 2);
});

test("a failed refresh keeps the stale result, and emits `refresh-failed`", async () => {
  const clock = new FakeClock();
  const errors: unknown[] = [];
  const onEvent = (event: LockEvent) => {
    if (event.type === "refresh-failed") errors.push(event.error);
  };
  const on = memory({ clock, onEvent });
  const bad = new Error("the database is down");
  const results: unknown[] = ["new", { at: new Date() }, bad, "old"];
  const run = () => {
    const result = results.pop();
    if (result === bad) throw bad;
    return result;
  };
  const get = async () => {
    const result = await once(on, "k", run, { keep: 60, stale: 600 });
    await clock.advance(60_000);
    return result;
  };
  assertEquals(await get(), "old");
  assertEquals([await get(), errors.length], ["old", 1]);
  assertEquals([await get(), errors.length], ["old", 2]);
  assertEquals([await get(), await get()], ["old", "new"]);
  assertEquals(errors[0], bad);
  assertInstanceOf(errors[1], TypeError);
});

test("with `stale: Infinity`, a result is refreshed after `keep` seconds", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  let runs = 0;
  const get = async (keep: number) => {
    const result = await once(on, "k", () => ++runs, { keep, stale: Infinity });
    await clock.advance(30_000);
    return result;
  };
  const results: number[] = [];
  for (let i = 0; i < 6; i++) results.push(await get(60));
  assertEquals(results, [1, 1, 1, 2, 2, 3]);
  await forgetResult(on, "k");
  assertEquals([await get(Infinity), await get(Infinity)], [4, 4]);
  assertEquals(runs, 4);
});

test("`stale` starts at the end of the time that a function in `keepMs` computes", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  let runs = 0;
  const get = async (afterMs: number) => {
    await clock.advance(afterMs);
    return await once(on, "k", () => ++runs, {
      keepMs: (run) => run * 10_000,
      stale: Infinity,
    });
  };
  const results: number[] = [];
  for (const ms of [0, 9_999, 1, 1, 19_998, 1, 1]) results.push(await get(ms));
  assertEquals(results, [1, 1, 1, 2, 2, 2, 3]);
});

test("a result with `stale: Infinity` is still refreshed after `keep` has become a function", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  await once(on, "k", () => "old", { keep: 60, stale: Infinity });
  const get = async () => {
    await clock.advance(60_000);
    return await once(on, "k", () => "new", {
      keep: () => 60,
      stale: Infinity,
    });
  };
  assertEquals([await get(), await get()], ["old", "new"]);
});

test("a function in `keep` must return a number, and the error hides what it returned", async () => {
  const on = memory();
  for (const duration of [undefined, NaN, "secret", Promise.resolve(60)]) {
    const keep = () => duration as number;
    const { message } = await assertRejects(
      () => once(on, "k", () => 1, { keep }),
      TypeError,
      "keep must return a number",
    );
    assert(!message.includes("secret"));
  }
  const both = { keep: () => 1, keepMs: 1 };
  await assertRejects(
    () => once(on, "k", neverCalled, both),
    TypeError,
    "both",
  );
});

test("an async function in `keep` that throws causes no unhandled rejection", async () => {
  const keep = () => Promise.reject(new Error("no expiry")) as never;
  await assertRejects(
    () => once(memory(), "k", () => 1, { keep }),
    TypeError,
    "keep must return a number",
  );
  // The runtime reports such a rejection in its next turn, which fails the test.
  await sleep(0);
});

test("a refresh whose function in `keep` fails leaves the stale result", async () => {
  const clock = new FakeClock();
  const events: string[] = [];
  const on = memory({ clock, onEvent: ({ type }) => events.push(type) });
  for (const seconds of [60, "soon", "soon"]) {
    const result = await once(on, "k", () => seconds as number, {
      keep: (seconds) => seconds,
      stale: 600,
    });
    assertEquals(result, 60);
    await clock.advance(60_000);
  }
  assertEquals(events.at(-1), "refresh-failed");
});

test("once() doesn't run if another run ends between its read and its attempt", async () => {
  const clock = new FakeClock();
  const here = memory({ clock });
  const there = connectTo(here);
  let runs = 0;
  const read = here.results!.read;
  here.results!.read = async (key) => {
    here.results!.read = read;
    const stored = await read(key);
    await once(there, key, () => ++runs, { keep: 0 });
    return stored;
  };
  assertEquals(
    [await once(here, "k", () => ++runs, { keep: 0 }), runs],
    [1, 1],
  );
});

test("a caller of once() gets the result although a dead waiter delays it by a lease", async () => {
  const clock = new FakeClock();
  const here = memory({ clock });
  let runs = 0;
  const run = async () => {
    await new Promise<void>((done) => clock.setTimer(done, 1_000));
    return ++runs;
  };
  const first = once(here, "k", run, { keep: 0, ttl: 30 });
  await clock.advance(100);
  // This waiter stands in for a dead process, because it never releases the lock.
  const dead = acquireLock(here, "k", { ttl: 30, waitMs: 5_000 });
  await clock.advance(100);
  const second = once(connectTo(here), "k", run, { keep: 0, ttl: 30 });
  await clock.advance(40_000);
  assertEquals([await first, await second], [1, 1]);
  await dead;
});

test("the result that once() stores on Redis has an expiry", async () => {
  const server = redisServerOf(stores);
  const [{ open }] = runtimeClients;
  await using it = await open(server.url);
  await once(it.client, "expires", () => "result", { keep: 0, ttl: 30 });
  const key = "{expires}:result";
  const leftMs = Number(await server.command("PTTL", key));
  assertEquals(leftMs > 0 && leftMs <= 40_000, true, `${leftMs} ms`);
});

test("a caller of once() doesn't see what another has done with its result", async () => {
  const on = memory();
  const load = () => ({ viewers: [] as string[] });
  const view = async (user: string) => {
    const { viewers } = await once(on, "k", load, { keep: 60 });
    viewers.push(user);
    return viewers;
  };
  // The first group shares a run, and the second shares a read.
  for (const users of [["ann", "bob", "cy"], ["di", "eve", "flo"]]) {
    const expected = users.map((user) => [user]);
    assertEquals(await Promise.all(users.map(view)), expected);
  }
});

/** Sets up callers whose copies each take 20 ms by the backend's clock. `onServed` runs for each. */
function crowd(count: number, onServed: (nth: number) => void = () => {}) {
  const clock = new FakeClock();
  const on = memory({ clock });
  const state = { served: 0 };
  const calls = Array.from({ length: count }, async () => {
    assertEquals(await once(on, "k", () => [7], { keep: 0, ttl: 3_600 }), [7]);
    clock.stall(20);
    onServed(state.served++);
  });
  return { clock, on, state, all: Promise.all(calls) };
}

test("the process reads its sockets while many callers get their copies of a result", async () => {
  const server = createServer().listen(0, "127.0.0.1");
  await nextEvent(server, "listening");
  const { port } = server.address() as AddressInfo;
  const sender = connect({ port, host: "127.0.0.1", noDelay: true });
  const [[receiver]] = await Promise.all([
    nextEvent(server, "connection"),
    nextEvent(sender, "connect"),
  ]);
  let reads = 0;
  receiver.on("data", () => reads++);
  await crowd(100, () => sender.write("x")).all;
  sender.destroy();
  receiver.destroy();
  await nextEvent(server.close(), "close");
  assert(reads >= 20, `${reads} reads`);
});

test("many callers get their copies of a result under fake timers", async () => {
  const timers = FakeTimers.install({ toFake: ["setTimeout", "setImmediate"] });
  try {
    const { state, all } = crowd(20);
    await all;
    assertEquals(state.served, 20);
  } finally {
    timers.uninstall();
  }
});

test("many callers get their copies of a result if MessageChannel throws", async () => {
  const { MessageChannel } = globalThis;
  Object.assign(globalThis, { MessageChannel: neverCalled });
  try {
    const { state, all } = crowd(20);
    await all;
    assertEquals(state.served, 20);
  } finally {
    Object.assign(globalThis, { MessageChannel });
  }
});

test("slow turns of the event loop at most double the time for all copies", async () => {
  const { MessageChannel } = globalThis;
  const { clock, all } = crowd(200);
  class SlowChannel extends MessageChannel {
    constructor() {
      super();
      clock.stall(500);
    }
  }
  Object.assign(globalThis, { MessageChannel: SlowChannel });
  await all.finally(() => Object.assign(globalThis, { MessageChannel }));
  assert(clock.now() <= 2 * 200 * 20 + 1_000, `${clock.now()} ms`);
});

test("releaseAll() resolves only when every caller has its copy of a result", async () => {
  let releasing: Promise<number> | undefined;
  const { on, state, all } = crowd(200, (nth) => {
    if (nth === 50) releasing = releaseAll(on).then(() => state.served);
  });
  await all;
  assertEquals(await releasing, 200);
});

test("a caller that aborts while it waits for its copy gets no result", async () => {
  const stop = new AbortController();
  const { on, all } = crowd(20, (nth) => {
    if (nth === 1) stop.abort(new Error("the client has left"));
  });
  const aborted = once(on, "k", () => [7], { keep: 0, signal: stop.signal });
  await assertRejects(() => aborted, Error, "the client has left");
  await all;
});

test("a caller that joins a run gets the properties that JSON omits", async () => {
  const on = memory();
  const row = JSON.parse('{"__proto__":{"id":7}}');
  const update = () => Object.assign([row], { count: 1 });
  const call = () => once(on, "k", update, { keep: 0 });
  const [, joined] = await Promise.all([call(), call()]);
  assertEquals(Object(joined).count, 1);
  assertEquals(JSON.stringify(joined), JSON.stringify([row]));
});

test("after a hand-over, a result that isn't JSON neither changes nor hangs the other callers", async () => {
  const share = (result: object) => {
    const on = memory();
    const call = () =>
      once(on, "k", (lock) => (lock.handOver(), result), { keep: 0 });
    return Promise.allSettled([call(), call()]);
  };
  const dated = { at: new Date(0) };
  assertEquals((await share(dated))[1], { status: "fulfilled", value: dated });

  const circular: object[] = [];
  circular.push(circular);
  const statuses = (await share(circular)).map(({ status }) => status);
  assertEquals(statuses, ["fulfilled", "rejected"]);
});

test("a run that fails after its caller's signal has aborted doesn't fail the other callers", async () => {
  const on = memory();
  const leaving = new AbortController();
  const cancel = () => {
    leaving.abort();
    throw new Error("cancelled");
  };
  const first = once(on, "k", cancel, { keep: 0, signal: leaving.signal });
  const second = once(on, "k", () => 3, { keep: 0 });
  await assertRejects(() => first, Error, "cancelled");
  assertEquals(await second, 3);
});

test("a run that finishes after its caller's signal has aborted is not repeated for the other callers", async () => {
  const on = memory();
  const leaving = new AbortController();
  const finish = async () => {
    leaving.abort();
    await forceRelease(on, "k");
  };
  const first = once(on, "k", finish, { keep: 0, signal: leaving.signal });
  const calls = [first, once(on, "k", neverCalled, { keep: 0 })];
  await Promise.all(calls.map((it) => assertRejects(() => it, LockLostError)));
});

test("a result may have an undefined property, a repeated object, or no prototype", async () => {
  const part = { a: 1 };
  const results: [given: unknown, stored: unknown][] = [
    [{ a: 1, b: undefined }, part],
    [[part, part], [part, part]],
    [Object.assign(Object.create(null), part), part],
  ];
  for (const [given, stored] of results) {
    const on = memory();
    await once(on, "k", () => given, { keep: 60 });
    assertEquals(
      await once<unknown>(on, "k", neverCalled, { keep: 0 }),
      stored,
    );
  }
});

test("once() and forgetResult() reject an invalid key or function before they send anything", async () => {
  const sent: string[][] = [];
  const on = (words: string[]) => Promise.resolve(sent.push(words));
  const invalid: [() => Promise<unknown>, string][] = [
    [() => once(on, "", neverCalled, { keep: 0 }), "key must"],
    [() => once(on, wrong(undefined), neverCalled, { keep: 0 }), "key must"],
    [
      () => once(on, "k", wrong(Promise.resolve(1)), { keep: 0 }),
      "fn must be a function",
    ],
    [() => forgetResult(on, ""), "key must"],
  ];
  for (const [call, text] of invalid) await assertRejects(call, Error, text);
  assertEquals(sent, []);
});

test("once() refuses a quorum, and says what to use instead", async () => {
  const quorum = redlock([memory(), memory(), memory()]);
  const { message } = await assertRejects(
    () => once(quorum, "k", () => {}, { keep: 0 }),
    TypeError,
  );
  assertEquals(
    message,
    'Cannot run "k" once: it needs a single server, not a quorum, ' +
      `got ${quorum.name}`,
  );
});

test("a signal cancels once() while the server is unresponsive", async () => {
  await using frozen = await startRedis();
  await using it = await runtimeClients[0].open(frozen.url);
  frozen.freeze();
  const shutdown = new AbortController();
  const options = { keep: 0, waitMs: 60_000, signal: shutdown.signal };
  const result = once(it.client, "report", () => 1, options);
  shutdown.abort(new Error("SIGTERM"));
  await assertRejects(() => result, Error, "SIGTERM");
  frozen.thaw();
});

const longLived = new AbortController();
const WAYS_TO_LEAVE: Record<string, () => Omit<OnceOptions, "keep">> = {
  "didn't wait": () => ({ waitMs: 0 }),
  "gave up": () => ({ waitMs: 1, signal: longLived.signal }),
  "was cancelled": () => {
    const cancel = new AbortController();
    setTimeout(() => cancel.abort());
    return { signal: cancel.signal };
  },
  "was cancelled before its waitMs": () => ({
    ...WAYS_TO_LEAVE["was cancelled"](),
    waitMs: 600_000,
  }),
};

for (const [how, optionsOf] of Object.entries(WAYS_TO_LEAVE)) {
  test(`a call of once() that ${how} leaves nothing in memory while the run continues`, async () => {
    const on = memory();
    let finish: (() => void) | undefined;
    const run = once(on, "k", () => new Promise<void>((end) => finish = end), {
      keep: 0,
    });
    await until("the run has started", () => finish !== undefined);
    const context = new AsyncLocalStorage();
    const requests = await Promise.all(Array.from({ length: 200 }, async () => {
      const request = {};
      const call = () =>
        once(on, "k", () => request, { keep: 0, ...optionsOf() });
      await assertRejects(() => context.run(request, call));
      return new WeakRef(request);
    }));
    const alive = await countAlive(requests);
    finish!();
    await run;
    context.disable();
    // The runtime itself may still refer to the last few requests.
    assert(alive < 20, `${alive} of 200 requests are still in memory`);
  });
}

test("once() warns one time if its function releases the lock, and for no other end of the lock", async () => {
  const program = new URL(
    "../../support/programs/once_releaser.ts",
    import.meta.url,
  );
  await using user = spawnScript(program, []);
  const [warning, ...others] = (await user.next("warnings"))
    .warnings as string[];
  assertMatch(warning, /released its own lock "released", .* run it again/);
  assertEquals(others, []);
});

test("once() refuses a call that doesn't say how long to remember the result", async () => {
  const unsaid = [
    undefined,
    { ttl: 86_400 },
    { stale: 60 },
    { keep: undefined },
  ];
  for (const options of unsaid) {
    const call = () => once(memory(), "k", neverCalled, wrong(options));
    await assertRejects(call, TypeError, "keep must be the number of seconds");
  }
  const inherited = Object.create({ keep: 60 });
  for (const options of [{ keep: 0 }, { keepMs: () => 0 }, inherited]) {
    assertEquals(await once(memory(), "k", () => "ran", options), "ran");
  }
});
