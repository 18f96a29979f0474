/** A call with several steps reports its outcome to observers once. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  lead,
  type LockEvent,
  LockNotAcquiredError,
  once,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { testInFakeTime } from "../../support/time/fake_time.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

function observed() {
  const events: LockEvent[] = [];
  const on = memory({ label: "web-3", onEvent: (it) => events.push(it) });
  const labelsOf = (type: string) =>
    events.filter((it) => it.type === type).map((it) => it.label);
  const waitForEvent = (type: string) =>
    until(type, () => labelsOf(type).length > 0);
  return { on, labelsOf, waitForEvent };
}

for (const call of [once, lead] as (typeof lead)[]) {
  const options: object = call === lead ? {} : { keep: 0 };
  testInFakeTime(
    `${call.name}() reports no refusal if it waits and succeeds`,
    async () => {
      const { on, labelsOf, waitForEvent } = observed();
      const holder = await acquireLock(on, "k");
      const result = call(on, "k", () => 1, options);
      await waitForEvent("waiting");
      await holder.release();
      assertEquals([await result, labelsOf("refused")], [1, []]);
    },
  );
}

testInFakeTime("once() reports one refusal if it gives up", async () => {
  for (const waitMs of [0, 20]) {
    const { on, labelsOf } = observed();
    await using _holder = await acquireLock(on, "k");
    await once(on, "k", () => 1, { keep: 0, waitMs, throwOnFail: false });
    assertEquals(labelsOf("refused"), ["web-3"]);
  }
});

testInFakeTime(
  "once() refuses a caller that shares a run like any other",
  async () => {
    const { on, labelsOf } = observed();
    const retryAfterMs = await once(on, "k", async () => {
      const other = () => once(on, "k", () => 1, { keep: 0, waitMs: 0 });
      return (await assertRejects(other, LockNotAcquiredError)).retryAfterMs;
    }, { keep: 0 });
    assertEquals([retryAfterMs, labelsOf("refused")], [1_000, ["web-3"]]);
  },
);

testInFakeTime(
  "once() reports no refusal if it returns a stale result",
  async () => {
    const { on, labelsOf } = observed();
    await once(on, "k", () => 1, { keep: 0, stale: 60 });
    await using _refresher = await acquireLock(on, "k");
    assertEquals(await once(on, "k", () => 2, { keep: 0, stale: 60 }), 1);
    // This attempt gets its reply after the one that once() makes in the background.
    await acquireLock(on, "k", { label: "later", throwOnFail: false });
    assertEquals(labelsOf("refused"), ["later"]);
  },
);

testInFakeTime("refresh-failed has the label of the backend", async () => {
  const { on, labelsOf, waitForEvent } = observed();
  await once(on, "k", () => 1, { keep: 0, stale: 60 });
  await once(on, "k", () => Promise.reject(new Error("no")), {
    keep: 0,
    stale: 60,
  });
  await waitForEvent("refresh-failed");
  assertEquals(labelsOf("refresh-failed"), ["web-3"]);
});

/** A server on which `z` is taken, and the keys and times of its refusals. */
async function taken() {
  const clock = new FakeClock();
  const refusals: [string, number][] = [];
  const on = memory({
    clock,
    onEvent: (it) =>
      it.type === "refused" && refusals.push([it.key, it.tookMs]),
  });
  await acquireLock(on, "z");
  return { clock, on, refusals };
}

test("tookMs of once() counts from the call, even if it takes over from another", async () => {
  const { clock, on, refusals } = await taken();
  for (const waitMs of [900, 1_000]) {
    void once(on, "z", () => 1, { keep: 0, waitMs, throwOnFail: false });
  }
  await clock.advance(2_000);
  assertEquals(refusals, [["z", 900], ["z", 1_000]]);
});

test("a call for several keys reports a refusal even if waitMs runs out at a free key", async () => {
  const { clock, on, refusals } = await taken();
  on.tryAcquire = on.queue!.enqueue = () => new Promise<never>(() => {});
  const call = acquireLock(on, ["a", "z"], { waitMs: 10, throwOnFail: false });
  await clock.advance(1_000);
  assertEquals([await call, refusals], [null, [["z", 25]]]);
});

test("tookMs for several keys includes the wait for the first key", async () => {
  const { clock, on, refusals } = await taken();
  await acquireLock(on, "a", { ttl: 0.9 });
  void acquireLock(on, ["a", "z"], { waitMs: 1_000, throwOnFail: false });
  await clock.advance(2_000);
  assertEquals(refusals, [["z", 1_000]]);
});
