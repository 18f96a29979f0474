/** `inspectIdempotent()` shows one operation, and `forgetIdempotent()` lets it run once more. */
import {
  assert,
  assertEquals,
  assertNotEquals,
  assertRejects,
} from "@std/assert";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  LockBackendError,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  redlock,
} from "@dreamer/utils/lock";
import {
  forgetIdempotent,
  IdempotencyError,
  inspectIdempotent,
  runIdempotent,
} from "@dreamer/utils/lock/idempotency";
import { connectTo, memory } from "@dreamer/utils/lock/memory";
import { storedResultsFeature } from "../../../src/backends/redis/features/results.ts";
import { resolveBackend } from "../../../src/api/connect.ts";
import { useBackends } from "../../support/backends.ts";
import { wrong } from "../../support/errors.ts";
import {
  counter,
  lockOf,
  post,
  send,
  slow,
  wrap,
} from "../../support/idempotent.ts";
import { assertPending } from "../../support/pending.ts";
import { test } from "../../support/test.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { until } from "../../support/time/until.ts";

const { onEachBackend, stores } = useBackends();

const caller = "ann";
const run = (on: LockTarget, key: string, work: () => unknown, more = {}) =>
  runIdempotent(on, work, { caller, key, onError() {}, ...more });
const inspect = (on: LockTarget, key: string) =>
  inspectIdempotent(on, { caller, key });
const forget = (on: LockTarget, key: string, resultId: string) =>
  forgetIdempotent(on, { caller, key, resultId });

async function inspectDone(on: LockTarget, key: string) {
  const info = await inspect(on, key);
  assert(info.state === "done", info.state);
  return info;
}

/** Stores a declined payment, and returns the id of that result. */
async function decline(on: LockTarget, key: string) {
  await run(on, key, () => "declined");
  return (await inspectDone(on, key)).resultId;
}

/** Starts a payment, and returns a function that finishes it. */
async function startPayment(on: LockTarget, key: string) {
  const { handler, started, finish } = slow();
  const running = run(on, key, () => handler().then(() => "paid"));
  await started;
  return () => (finish(), running);
}

/** Lets `around` decide when to send the next read or write of a result, and what to reply. */
function intercept(
  on: LockTarget,
  name: "read" | "write",
  around: (send: () => Promise<unknown>) => Promise<unknown>,
) {
  const results = resolveBackend(on, storedResultsFeature).results!;
  const original = results[name];
  results[name] = wrong((...args: unknown[]) => {
    results[name] = wrong(original);
    return around(() => Reflect.apply(original, results, args));
  });
}

/** Runs `fn` after the server has replied to the next read, and before the library gets the reply. */
function afterNextRead(on: LockTarget, fn: () => Promise<unknown>) {
  intercept(on, "read", (send) => send().finally(fn));
}

onEachBackend(
  "work that never ran, threw or has expired is `none`",
  async (here, there, key) => {
    assertEquals(await inspect(there, key), { state: "none" });
    await assertRejects(() =>
      run(here, key, () => Promise.reject(new Error()))
    );
    assertEquals(await inspect(there, key), { state: "none" });
    assertEquals(await forget(there, key, "0"), false);
    await run(here, key, () => "paid", { keepMs: 1 });
    await until(
      "it has expired",
      async () => (await inspect(there, key)).state === "none",
    );
    const stored = await resolveBackend(there).results!.read(lockOf(key));
    assertEquals(await forget(there, key, stored!.id), false);
  },
);

onEachBackend(
  "a finished job is `done`, and runs with any payload once it is forgotten",
  async (here, there, key) => {
    for (
      const value of [{ id: [1] }, "30", "", "\uFEFF€", 30, null, undefined]
    ) {
      assertEquals(
        await run(here, key, () => value, { payload: value, keep: 600 }),
        value,
      );
      const { result, httpStatus, resultId, resultMs } = await inspectDone(
        there,
        key,
      );
      assertEquals([result, httpStatus], [value, 200]);
      assert(resultMs > 500_000 && resultMs <= 600_000, `${resultMs}`);
      assertEquals(
        await forgetIdempotent(there, { caller: "bob", key, resultId }),
        false,
      );
      assertEquals(await forget(there, key, resultId), true);
      assertEquals(await inspect(there, key), { state: "none" });
    }
  },
);

onEachBackend(
  "the content type of a response decides between JSON, text and bytes",
  async (here, there, key) => {
    const binary = Uint8Array.of(255);
    const rows: [Record<string, string>, BodyInit | null, unknown][] = [
      [{ "Content-Type": "application/json; charset=utf-8" }, "30", 30],
      [{ "Content-Type": "application/problem+json" }, "30", 30],
      [{ "Content-Type": "application/json" }, "{", "{"],
      [{ "Content-Type": "text/html" }, "30", "30"],
      [{ "Content-Type": "application/xml" }, "30", "30"],
      [
        { "Content-Type": "application/x-protobuf" },
        "30",
        Uint8Array.of(51, 48),
      ],
      [
        { "Content-Type": "text/html", "Content-Encoding": "br" },
        binary,
        binary,
      ],
      [{}, binary, binary],
      [{}, "30", "30"],
      [{}, null, undefined],
    ];
    for (const [headers, body, expected] of rows) {
      await wrap(here, () => new Response(body, { status: 402, headers }))(
        post(key),
      );
      const { result, httpStatus, resultId } = await inspectDone(there, key);
      assertEquals([result, httpStatus], [expected, 402]);
      assertEquals(await forget(there, key, resultId), true);
    }
  },
);

onEachBackend(
  "work whose retries get 410 is `unreplayable`, and can be forgotten",
  async (here, there, key) => {
    await run(here, key, () => new Date());
    const info = await inspect(there, key);
    assert(info.state === "unreplayable", info.state);
    assertEquals(Object.keys(info), [
      "state",
      "httpStatus",
      "resultId",
      "resultMs",
    ]);
    assertEquals(await forget(there, key, info.resultId), true);
    assertEquals(await run(here, key, () => "paid"), "paid");
  },
);

onEachBackend(
  "behind redirects, only the last step is shown and forgotten",
  async (here, there, key) => {
    const handlers = {
      "/a": counter({ status: 307, headers: { Location: "/b" } }),
      "/b": counter({ status: 308, headers: { Location: "/c" } }),
      "/c": counter({ status: 402 }),
    };
    const visit = async (path: keyof typeof handlers) =>
      (await send(wrap(here, handlers[path]), post(key, {}, path)))[0];
    await visit("/a");
    const first = await inspectDone(there, key);
    assertEquals(await forget(there, key, first.resultId), false);
    await visit("/b");
    await visit("/c");
    const last = await inspectDone(there, key);
    assertEquals([first.httpStatus, last.httpStatus], [307, 402]);
    assertEquals(await forget(there, key, first.resultId), false);
    assertEquals(await forget(there, key, last.resultId), true);
    assertEquals(
      [await visit("/a"), await visit("/b"), await visit("/c")],
      ["307 run 1 again", "308 run 1 again", "402 run 2"],
    );
  },
);

onEachBackend(
  "of several operators one succeeds, and the next run keeps its result",
  async (here, there, key) => {
    const id = await decline(here, key);
    const replies = await Promise.all(
      [here, there, there].map((on) => forget(on, key, id)),
    );
    assertEquals(replies.sort(), [false, false, true]);

    const finish = await startPayment(here, key);
    const info = await inspect(there, key);
    assert(info.state === "running", info.state);
    assertEquals([info.lock.key, info.lock.held], [lockOf(key), true]);
    assertEquals(await forget(there, key, id), false);
    await finish();

    assertNotEquals((await inspectDone(there, key)).resultId, id);
    assertEquals(await forget(there, key, id), false);
    assertEquals(await run(there, key, () => "paid twice"), "paid");
  },
);

onEachBackend(
  "an operator who is overtaken by another and by the next run forgets nothing",
  async (here, there, key) => {
    const id = await decline(here, key);
    afterNextRead(there, async () => {
      await forget(here, key, id);
      await run(here, key, () => "paid");
    });
    assertEquals(await forget(there, key, id), false);
    assertEquals(await run(here, key, () => "paid twice"), "paid");
  },
);

const LATE_WRITE =
  "an operator's write that arrives after a lost lock forgets nothing";

async function writeLate(here: LockTarget, there: LockTarget, key: string) {
  const id = await decline(here, key);
  intercept(there, "write", async (send) => {
    await forceRelease(here, lockOf(key));
    await forget(here, key, id);
    await run(here, key, () => "paid");
    return await send();
  });
  await assertRejects(() => forget(there, key, id), LockLostError);
  assertEquals(await run(here, key, () => "paid twice"), "paid");
}

for (const { name, waitWorld } of stores) {
  test(`${name}: ${LATE_WRITE}`, async () => {
    await using world = await waitWorld();
    await writeLate(world.here.on, world.there.on, crypto.randomUUID());
  });
}

test(`memory: ${LATE_WRITE}`, async () => {
  // Here the next holder knows of the loss, so it first waits half a lease for the operator.
  const clock = new FakeClock();
  const on = memory({ clock });
  let hasEnded = false;
  await Promise.all([
    writeLate(on, connectTo(on), "k").finally(() => hasEnded = true),
    until("it has ended", () => clock.advance(1_000).then(() => hasEnded)),
  ]);
});

onEachBackend(
  "a retry that was already waiting gets the forgotten result",
  async (here, there, key) => {
    const finish = await startPayment(here, key);
    const retry = run(there, key, () => "paid twice");
    await until(
      "it waits",
      async () => (await inspectLock(here, lockOf(key))).waiting,
    );
    intercept(there, "read", async (send) => {
      assert(await forget(here, key, (await inspectDone(here, key)).resultId));
      return await send();
    });
    await finish();
    assertEquals(await retry, "paid");
    assertEquals(await inspect(here, key), { state: "none" });
  },
);

onEachBackend(
  "a run that finishes during an inspection is not `none`",
  async (here, there, key) => {
    afterNextRead(there, await startPayment(here, key));
    assertEquals((await inspect(there, key)).state, "running");
  },
);

onEachBackend(
  "the lock of a crashed worker looks like a run, but not that of an operator or a waiter",
  async (here, there, key) => {
    const id = await decline(here, key);
    const seen: unknown[] = [];
    intercept(there, "write", (send) =>
      send().finally(async () => {
        seen.push(
          (await inspectLock(here, lockOf(key))).label,
          await inspect(here, key),
        );
      }));
    await forget(there, key, id);
    assertEquals(seen, ["forgetIdempotent()", { state: "none" }]);
    const waiter = await acquireLock(there, lockOf(key), { shared: true });
    assertEquals(await inspect(here, key), { state: "none" });
    await waiter.release();
    await using _ = await acquireLock(there, lockOf(key));
    assertEquals((await inspect(here, key)).state, "running");
  },
);

test("if the lock stays taken, forgetting rejects unless the result has gone", async () => {
  for (const isGone of [false, true]) {
    const clock = new FakeClock();
    const on = memory({ clock });
    const id = await decline(on, "k");
    await on.tryAcquire({ key: lockOf("k"), owner: "dead", ttlMs: 60_000 });
    const forgetting = forget(on, "k", id).catch((error) => error.constructor);
    await until(
      "it waits",
      async () => (await inspectLock(on, lockOf("k"))).waiting,
    );
    if (isGone) await on.results!.forget(lockOf("k"));
    await clock.advance(10_000);
    assertEquals(await forgetting, isGone ? false : LockNotAcquiredError);
  }
});

test("a call after forgetting doesn't share an earlier read of the old result", async () => {
  const on = memory();
  const id = await decline(on, "k");
  const { handler, started, finish } = slow();
  let earlier: unknown;
  intercept(on, "write", async (send) => {
    afterNextRead(on, handler);
    earlier = run(on, "k", () => "paid early");
    await started;
    return await send();
  });
  const later = forget(on, "k", id).then(() => run(on, "k", () => "paid"));
  await started;
  await until(
    "it is forgotten",
    async () => (await inspect(on, "k")).state === "none",
  );
  await assertPending(later);
  finish();
  assertEquals([await earlier, await later], ["declined", "paid"]);
});

test("an outage is an error, and neither `none` nor `false`", async () => {
  const on = memory();
  const id = await decline(on, "k");
  const fail = () => Promise.reject(new LockBackendError("k", "No reply"));
  intercept(on, "read", fail);
  await assertRejects(() => inspect(on, "k"), LockBackendError);
  intercept(on, "write", fail);
  await assertRejects(() => forget(on, "k", id), LockBackendError);
});

test("invalid arguments are refused, and forget nothing", async () => {
  const on = memory();
  const resultId = await decline(on, "8812");
  const mistakes = [
    [on, { dryRun: true }, TypeError],
    [on, { caller: undefined }, TypeError],
    [on, { resultId: undefined }, TypeError],
    [on, { key: " " }, IdempotencyError],
    [redlock([on, memory(), memory()]), {}, TypeError],
  ] as const;
  const payout = { caller, key: 8812 };
  for (const [target, changes, type] of mistakes) {
    await assertRejects<Error>(
      () => inspectIdempotent(target, wrong({ ...payout, ...changes })),
      type,
    );
    await assertRejects<Error>(
      () =>
        forgetIdempotent(target, wrong({ ...payout, resultId, ...changes })),
      type,
    );
  }
  assertEquals(await forgetIdempotent(on, { ...payout, resultId }), true);
});
