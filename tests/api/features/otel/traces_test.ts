/** A trace shows who held a lock and what ran under it, and histograms show how long that took. */
import { assert, assertEquals } from "@std/assert";
import type { ReadableSpan } from "@opentelemetry/sdk-trace-base";

import { acquireLock, once, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { useBackends } from "../../../support/backends.ts";
import { idOf, openTelemetry } from "../../../support/telemetry.ts";
import { test } from "../../../support/test.ts";
import { sleep } from "../../../support/time/sleep.ts";

const { onEachBackend } = useBackends();
const KEY = "lock:order:7";
const PATIENT = { waitMs: 20_000 };

const parentOf = (span: ReadableSpan) => span.parentSpanContext?.spanId;
const linksOf = (span: ReadableSpan) =>
  span.links.map((it) => it.context.spanId);

/** Lets a test decide the time on which links and durations are based. */
function stopTime(): Disposable & { pass(ms: number): void } {
  const { now } = performance;
  let time = performance.now();
  performance.now = () => time;
  return {
    pass: (ms) => void (time += ms),
    [Symbol.dispose]: () => void (performance.now = now),
  };
}

onEachBackend(
  "a wait links to its holder in this process",
  async (here, _, key) => {
    using spans = openTelemetry();
    const first = await acquireLock(here, key);
    // The hold lasts for all of this wait, however slow the machine is.
    await acquireLock(here, key, { waitMs: 50, throwOnFail: false });
    await first.release();
    const [holder] = spans.named("hold");
    assertEquals(spans.named("acquire").map(linksOf), [[], [idOf(holder)]]);
  },
);

onEachBackend(
  "a wait doesn't link to a holder in another process",
  async (here, there, key) => {
    using spans = openTelemetry();
    await using _ = await acquireLock(there, key);
    await acquireLock(here, key, { throwOnFail: false });
    assertEquals(spans.started.flatMap(linksOf), []);
  },
);

onEachBackend(
  "work is inside its hold, which is beside its wait in the request",
  async (here, _, key) => {
    using spans = openTelemetry();
    await spans.inRequest(async (request) => {
      const inside = await withLock(here, key, spans.activeId);
      const [wait, hold] = spans.named("");
      assertEquals(
        [parentOf(wait), parentOf(hold), inside],
        [request, request, idOf(hold)],
      );
      assertEquals(spans.activeId(), request);
    });
  },
);

onEachBackend(
  "the wait and the hold of once() are inside its span",
  async (here, _, key) => {
    using spans = openTelemetry();
    const inside = await once(here, key, spans.activeId, { keep: 0 });
    const [call, wait, hold] = spans.started;
    assertEquals(
      [parentOf(wait), parentOf(hold), inside],
      [idOf(call), idOf(call), idOf(hold)],
    );
  },
);

test("outside a request, a hold is in the trace of its wait", async () => {
  using spans = openTelemetry();
  await withLock(memory(), KEY, () => {});
  const [wait, hold] = spans.started;
  assertEquals([parentOf(wait), parentOf(hold)], [undefined, idOf(wait)]);
});

test("a wait links only to a hold that covers more than half of it", async () => {
  for (
    const [holdsMs, linked] of [
      [[60, 40], 0],
      [[40, 60], 1],
      [[40, 30, 30], -1],
    ] as const
  ) {
    using time = stopTime();
    using spans = openTelemetry();
    const on = memory();
    const run = (ms: number) =>
      withLock(on, KEY, () => sleep(1).then(() => time.pass(ms)), {
        ...PATIENT,
        localTurns: 0,
      });
    await Promise.all([...holdsMs, 0].map(run));
    const holder = spans.named("hold")[linked];
    assertEquals(
      linksOf(spans.named("acquire").at(-1)!),
      holder ? [idOf(holder)] : [],
    );
  }
});

test("a wait doesn't link to a reader, who may not be the one in its way", async () => {
  using spans = openTelemetry();
  const on = memory();
  await using _ = await acquireLock(on, KEY, { shared: true });
  await acquireLock(on, KEY, { waitMs: 20, throwOnFail: false });
  assertEquals(spans.started.flatMap(linksOf), []);
});

test("a once() that ran doesn't link to its own hold", async () => {
  using spans = openTelemetry();
  await once(memory(), KEY, () => sleep(20), { keep: 0 });
  assertEquals(spans.started.flatMap(linksOf), []);
});

onEachBackend(
  "two histograms count waits and holds, without their keys",
  async (here, there, key) => {
    using spans = openTelemetry({ nameOf: () => "order", keyOf: (key) => key });
    await withLock(
      here,
      key,
      () => acquireLock(there, key, { throwOnFail: false }),
    );
    await once(here, key, () => {}, { keep: 0 });
    const counts = async (step: string) =>
      (await spans.points(step)).map((
        { attributes, value },
      ) => [attributes, value.count]);
    const series = (outcome: string) => ({
      "lock.name": "order",
      "lock.outcome": outcome,
    });
    assertEquals(await counts("acquire"), [
      [series("acquired"), 2],
      [series("refused"), 1],
    ]);
    assertEquals(await counts("hold"), [[series("released"), 2]]);
    assertEquals(
      (await spans.collect()).map((
        { descriptor },
      ) => [descriptor.name, descriptor.unit]),
      [["lock.acquire.duration", "s"], ["lock.hold.duration", "s"]],
    );
  },
);

test("durations are in seconds, with buckets that suit them", async () => {
  using time = stopTime();
  using spans = openTelemetry();
  await withLock(memory(), KEY, () => time.pass(1_500));
  const [{ value: { sum, buckets } }] = await spans.points("hold");
  assertEquals(Math.round(sum! * 1_000), 1_500);
  assert(buckets.boundaries[0] < 0.01);
});

test("from 100 ms to a minute, no bucket lets a percentile more than triple", async () => {
  using spans = openTelemetry();
  await withLock(memory(), KEY, () => {});
  const [{ value: { buckets: { boundaries } } }] = await spans.points("hold");
  const isWide = (upper: number, at: number) =>
    upper > 0.1 && upper <= 60 && upper > 3 * boundaries[at - 1];
  assertEquals(boundaries.filter(isWide), []);
});
