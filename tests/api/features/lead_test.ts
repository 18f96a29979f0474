/** `lead()`: which candidate leads, when its function runs again, and when the call finishes. */
import { assert, assertEquals, assertFalse, assertRejects } from "@std/assert";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  lead,
  LockBackendError,
  LockLostError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { twoOnRedis } from "../contracts/feature_worlds.ts";
import { leadContract } from "../contracts/lead.ts";
import { inMemory } from "../contracts/wait_worlds.ts";
import { aborted } from "../../support/aborted.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { useRedis } from "../../support/servers.ts";
import { assertPending } from "../../support/pending.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis();

leadContract("memory", inMemory);

for (const kind of runtimeClients) {
  leadContract(kind.name, () => twoOnRedis(kind, server));
}

test("lead() runs fn again after a loss, and returns its result", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const terms: string[] = [];
  const led = lead(on, "k", async ({ signal }) => {
    terms.push("begins");
    if (terms.length > 1) return "done";
    await forceRelease(on, "k");
    await aborted(signal);
    signal.throwIfAborted();
    return "never";
  }, { ttl: 10 });
  const [result] = await Promise.all([led, clock.advance(20_000)]);
  assertEquals([result, terms.length], ["done", 2]);
});

test("lead() rejects with an error of fn, even while stepping down", async () => {
  const end = new AbortController();
  const bad = new Error("could not save");
  const failing = lead(memory(), "k", async ({ signal }) => {
    end.abort();
    assert(signal.aborted);
    await Promise.reject(bad);
  }, { signal: end.signal });
  assertEquals(await assertRejects(() => failing, Error), bad);
});

test("if fn throws, its signal aborts before the release, and lead() rejects with that error", async () => {
  // An abort of the application's own must not be taken for a step-down.
  for (const thrown of [new Error("bad row"), AbortSignal.abort().reason]) {
    const steps: unknown[] = [];
    const on = memory({ onEvent: ({ type }) => steps.push(type) });
    const shutdown = new AbortController();
    const failing = lead(on, "k", ({ signal }) => {
      signal.addEventListener("abort", () => {
        steps.push([signal.reason.name, signal.reason.cause === thrown]);
        shutdown.abort();
      });
      throw thrown;
    }, { signal: shutdown.signal });
    assert(await assertRejects(() => failing) === thrown);
    assertEquals(steps, ["acquired", ["AbortError", true], "released"]);
  }
});

test("lead() pauses before the next term if only fn has seen a loss", async () => {
  const clock = new FakeClock();
  let terms = 0;
  const led = lead(memory({ clock }), "k", () => {
    if (++terms === 1) throw new LockLostError("k", "taken");
  });
  await clock.advance(500);
  assertEquals(terms, 1);
  await Promise.all([led, clock.advance(1_000)]);
  assertEquals(terms, 2);
});

test("unlike lead(), withLock() and once() don't abort their signal if fn throws", async () => {
  const signals: AbortSignal[] = [];
  const fail = ({ signal }: { signal: AbortSignal }) => {
    signals.push(signal);
    throw new Error("bad row");
  };
  await assertRejects(() => withLock(memory(), "k", fail));
  await assertRejects(() => once(memory(), "k", fail, { keep: 0 }));
  assertEquals(signals.map((signal) => signal.aborted), [false, false]);
});

test("lead() runs fn again if assertHeld() throws after the machine slept", async () => {
  const clock = new FakeClock();
  let terms = 0;
  const led = lead(memory({ clock }), "k", (lock) => {
    if (++terms === 1) clock.suspend(60_000);
    lock.assertHeld();
    return terms;
  });
  const [result] = await Promise.all([led, clock.advance(1_000)]);
  assertEquals(result, 2);
});

test("a leader that can't renew has a third of its ttl to stop", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  on.extend = () => Promise.reject(new LockBackendError("k", "no reply"));
  const end = new AbortController();
  let isLeading = false;
  const led = lead(on, "k", async ({ signal }) => {
    isLeading = true;
    await aborted(signal);
    end.abort();
    await new Promise<void>((done) => clock.setTimer(done, 9_000));
    isLeading = false;
  }, { ttl: 30, signal: end.signal });
  await clock.advance(1);
  const next = acquireLock(on, "k", { waitMs: 60_000 }).then(() => isLeading);
  await clock.advance(60_000);
  assertFalse(await next, "two leaders");
  await led;
});

test("assertHeld() throws after a leader has released its lock", async () => {
  const led = lead(memory(), "k", async (lock) => {
    await lock.release();
    lock.assertHeld();
  });
  await assertRejects(() => led, Error, "it was released");
});

test("releaseAll() cancels lead()", async () => {
  const on = memory();
  let isLeading = false;
  const led = lead(on, "k", async ({ signal }) => {
    isLeading = true;
    await aborted(signal);
    signal.throwIfAborted();
  });
  await until("it leads", () => isLeading);
  await releaseAll(on);
  assertEquals(await led, undefined);
});

/** Starts a leader whose function needs `stopMs` to stop, and waits until it leads. */
async function startSlowLeader(stopMs: number) {
  const clock = new FakeClock();
  const on = memory({ clock });
  const leading = lead(on, "k", async ({ signal }) => {
    await aborted(signal);
    await new Promise<void>((done) => clock.setTimer(done, stopMs));
  }, { ttl: 30 });
  await clock.advance(1);
  const isHeld = async (key = "k") => (await inspectLock(on, key)).held;
  return { clock, on, leading, isHeld };
}

test("releaseAll() also waits for a leader that is already stepping down", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const shutdown = new AbortController();
  const leading = lead(on, "k", async ({ signal }) => {
    await aborted(signal);
    await new Promise<void>((done) => clock.setTimer(done, 1_500));
  }, { signal: shutdown.signal });
  await clock.advance(1);
  shutdown.abort();
  const releasing = releaseAll(on);
  await clock.advance(1_400);
  const wasHeld = (await inspectLock(on, "k")).held;
  await clock.advance(200);
  await Promise.all([releasing, leading]);
  assert(wasHeld);
});

test("after releaseAll(), a leader's lock is renewed until its function returns", async () => {
  const { clock, on, leading, isHeld } = await startSlowLeader(60_000);
  const releasing = releaseAll(on);
  await clock.advance(59_000);
  assert(await isHeld());
  await assertPending(releasing);
  await clock.advance(2_000);
  assertEquals([await isHeld(), clock.pending], [false, 0]);
  await Promise.all([releasing, leading]);
});

test("releaseAll() also waits for a leader that has acquired its lock again", async () => {
  const on = memory({ clock: new FakeClock() });
  let wasHeld = false;
  let releasing;
  const leading = lead(on, "k", async (lock) => {
    await lock.release();
    await lock.acquire();
    releasing = releaseAll(on);
    await settle();
    wasHeld = (await inspectLock(on, "k")).held;
  });
  await leading;
  assert(wasHeld);
  assertEquals(await releasing, { released: 1, unanswered: 0, cancelled: 0 });
});

test("lead() rejects if the server was never reachable", async () => {
  let isDown = true;
  const client = () =>
    isDown ? Promise.reject(new Error("ECONNREFUSED")) : Promise.resolve(0);
  await assertRejects(() => lead(client, "k", () => {}), LockBackendError);
  // The attempt got no reply, so the library retries its clean-up until the server is back.
  isDown = false;
  await timersEnd();
});

test(
  "a candidate that has never led keeps waiting through an outage",
  async () => {
    await using other = await runtimeClients[0].open(server.url);
    const key = "lead:later";
    const first = await acquireLock(other.client, key);
    // This client sends its first command, and then fails until the outage is over.
    let [sent, isDown] = [0, true];
    const client = (args: string[]) => {
      if (sent++ > 0 && isDown) return Promise.reject(new Error("ECONNRESET"));
      return server.command(...args);
    };
    const led = lead(client, key, () => "led");
    await until("it was refused, and failed", () => sent > 2);
    await first.release();
    isDown = false;
    assertEquals(await led, "led");
  },
  { allowTimers: "a waiter stays subscribed for a second" },
);
