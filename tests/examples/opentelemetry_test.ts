/** The OpenTelemetry example exports the right spans and metrics for each lock event. */
import {
  assert,
  assertAlmostEquals,
  assertEquals,
  assertFalse,
  assertMatch,
} from "@std/assert";
import { SpanStatusCode } from "@opentelemetry/api";
import {
  AggregationTemporality,
  type Histogram,
  InMemoryMetricExporter,
  MeterProvider,
  PeriodicExportingMetricReader,
} from "@opentelemetry/sdk-metrics";
import {
  BasicTracerProvider,
  InMemorySpanExporter,
  type ReadableSpan,
  SimpleSpanProcessor,
} from "@opentelemetry/sdk-trace-base";

import {
  acquireLock,
  type Backend,
  LockBackendError,
  type LockEvent,
  lockKey,
  withLock,
} from "@dreamer/utils/lock";
import { diagnostics, lockChannels } from "@dreamer/utils/lock/diagnostics";
import { memory } from "@dreamer/utils/lock/memory";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { telemetry } from "../../examples/opentelemetry.ts";
import { pause } from "../../src/core/util/clock.ts";
import { FakeClock } from "../support/time/fake_clock.ts";
import { runtime, spawnScript } from "../support/processes/process.ts";
import { redisMissing, startRedis } from "../support/redis/server.ts";
import { test } from "../support/test.ts";

const KEY = lockKey("report", 7);
const KIND = { "lock.kind": "report" };

/** Creates the example's event listener, with exporters that the test can read. */
function open() {
  const exporter = new InMemorySpanExporter();
  const spanProcessors = [new SimpleSpanProcessor(exporter)];
  const spans = new BasicTracerProvider({ spanProcessors });
  const metricExporter = new InMemoryMetricExporter(
    AggregationTemporality.CUMULATIVE,
  );
  const reader = new PeriodicExportingMetricReader({
    exporter: metricExporter,
  });
  const metrics = new MeterProvider({ readers: [reader] });
  const onEvent = telemetry({
    tracer: spans.getTracer("test"),
    meter: metrics.getMeter("test"),
  });
  return {
    onEvent,
    /** The spans that have ended. */
    async spans(): Promise<ReadableSpan[]> {
      await spans.forceFlush();
      return exporter.getFinishedSpans();
    },
    /** Returns the attributes and the value of each data point of a metric. */
    async points(name: string) {
      metricExporter.reset();
      await metrics.forceFlush();
      return metricExporter.getMetrics()
        .flatMap(({ scopeMetrics }) => scopeMetrics)
        .flatMap(({ metrics }) => metrics)
        .filter(({ descriptor }) => descriptor.name === name)
        .flatMap(({ dataPoints }) =>
          dataPoints.map(({ attributes, value }) => ({ attributes, value }))
        );
    },
    async [Symbol.asyncDispose]() {
      await metrics.shutdown();
      await spans.shutdown();
    },
  };
}

/** The length of a span in milliseconds. */
const lengthOf = ({ duration: [s, ns] }: ReadableSpan) => s * 1e3 + ns / 1e6;

/** Makes every extension and release fail. Acquiring still works. */
function makeUnresponsive(on: Backend): void {
  const fail = () => Promise.reject(new LockBackendError(KEY, "no answer"));
  Object.assign(on, { extend: fail, release: fail });
}

test("otel: a span lasts as long as the lock is held", async () => {
  await using seen = open();
  const clock = new FakeClock();
  const on = memory({ clock, onEvent: seen.onEvent });
  let token: number | undefined;
  await withLock(on, KEY, async (lock) => {
    token = lock.fencingToken;
    assertEquals(await seen.spans(), [], "not over yet");
    await clock.advance(12_000);
  }, { ttl: 30, label: "web-3", fencing: true });
  const [span, ...more] = await seen.spans();
  assertEquals(more, []);
  assertEquals(span.name, "lock.hold");
  assertEquals(span.attributes, {
    ...KIND,
    "lock.key": KEY,
    "lock.label": "web-3",
    "lock.fencing_token": token,
    "lock.outcome": "released",
  });
  assertAlmostEquals(lengthOf(span), 12_000, 0.01);
  assertEquals(span.status.code, SpanStatusCode.UNSET);
  assertEquals(span.events.map(({ name, attributes }) => [name, attributes]), [
    ["lock.extended", { "lock.ttl_ms": 30_000 }],
  ]);
  const [{ attributes, value }] = await seen.points("lock.hold.duration");
  assertEquals(attributes, { ...KIND, outcome: "released" });
  assertEquals([(value as Histogram).count, (value as Histogram).sum], [1, 12]);
});

test("otel: a refusal is counted, and its span has no error", async () => {
  await using seen = open();
  const on = memory({ onEvent: seen.onEvent });
  await using _ = await acquireLock(on, KEY, { ttl: 5 });
  for (let i = 0; i < 3; i++) {
    await acquireLock(on, KEY, { throwOnFail: false });
  }
  const spans = await seen.spans();
  assertEquals(spans.map(({ name }) => name), Array(3).fill("lock.refused"));
  const [{ attributes, status }] = spans;
  assertEquals(status.code, SpanStatusCode.UNSET);
  const left = Number(attributes["lock.retry_after_ms"]);
  assert(left > 0 && left <= 5_000);
  assertEquals(await seen.points("lock.refusals"), [
    { attributes: KIND, value: 3 },
  ]);
  const points = await seen.points("lock.acquire.duration");
  assertEquals(
    points.map(({ attributes, value }) => [
      attributes.outcome,
      (value as Histogram).count,
    ]),
    [["acquired", 1], ["refused", 3]],
  );
});

test("otel: a lost lock is counted once, and its span has an error with the reason", async () => {
  await using seen = open();
  const clock = new FakeClock();
  const on = memory({ clock, onEvent: seen.onEvent });
  const lock = await acquireLock(on, KEY, { ttl: 10 });
  // The lock counts as lost, but hasn't expired on the server, so the release emits an event too.
  await clock.advance(9_950);
  await lock.release();
  const [span, ...more] = await seen.spans();
  assertEquals(more, []);
  assertAlmostEquals(lengthOf(span), 9_898, 0.01);
  assertEquals(span.attributes["lock.outcome"], "expired");
  assertEquals(span.status.code, SpanStatusCode.ERROR);
  assertMatch(span.status.message ?? "", /its ttl expired/);
  assertEquals(await seen.points("lock.losses"), [
    { attributes: { ...KIND, reason: "expired" }, value: 1 },
  ]);
  const [{ value }] = await seen.points("lock.hold.duration");
  assertEquals((value as Histogram).count, 1);
});

test("otel: a failed extension or release is counted, and recorded as an exception", async () => {
  await using seen = open();
  const clock = new FakeClock();
  const on = memory({ clock, onEvent: seen.onEvent });
  const lock = await acquireLock(on, KEY, { ttl: 10 });
  makeUnresponsive(on);
  await lock.extend().catch(() => {});
  await clock.advance(1_000);
  await lock.release().catch(() => {});
  const [{ attributes, events, status }] = await seen.spans();
  assertEquals(attributes["lock.outcome"], "release-failed");
  assertEquals(status.code, SpanStatusCode.ERROR);
  assertEquals(events.map(({ name }) => name), ["exception", "exception"]);
  assertEquals(await seen.points("lock.failures"), [
    { attributes: { ...KIND, operation: "extend" }, value: 1 },
    { attributes: { ...KIND, operation: "release" }, value: 1 },
  ]);
  const owner = lock.owner;
  assertFalse(JSON.stringify([attributes, events]).includes(owner));
});

test("otel: open spans don't pile up when locks are handed over", async () => {
  await using seen = open();
  const on = memory({ onEvent: seen.onEvent });
  for (let i = 0; i < 100; i++) {
    const json = (await acquireLock(on, KEY)).toJSON();
    await on.release(json); // Stands in for the process that received the lock.
  }
  await withLock(on, KEY, () => {});
  const outcomes = (await seen.spans())
    .map(({ attributes }) => attributes["lock.outcome"]);
  assertEquals(outcomes, ["unknown", "released"]);
  const [{ value }] = await seen.points("lock.hold.duration");
  assertEquals((value as Histogram).count, 1, "nobody knows how long");
});

test("otel: each holder has its own span, which starts after its wait", async () => {
  await using seen = open();
  const clock = new FakeClock();
  const on = memory({ clock, onEvent: seen.onEvent });
  const { now } = Date;
  const startedAt = clock.wall();
  Date.now = () => clock.wall();
  try {
    const holds = [];
    for (
      const [label, ms] of [["a", 5_000], ["b", 2_000], ["c", 1_000]] as const
    ) {
      const work = () => pause(clock, ms);
      holds.push(withLock(on, KEY, work, { permits: 2, waitMs: 9_000, label }));
      await clock.advance(1_000);
    }
    await Promise.all([...holds, clock.advance(5_000)]);
  } finally {
    Date.now = now;
  }
  const spans = (await seen.spans()).map((span) => [
    span.attributes["lock.label"],
    span.startTime[0] * 1_000 - startedAt,
    lengthOf(span),
  ]);
  assertEquals(spans, [["b", 1_000, 2_000], ["c", 3_000, 1_000], [
    "a",
    0,
    5_000,
  ]]);
});

test("otel: each holder gets the right span when replies are slow", async () => {
  await using seen = open();
  const clock = new FakeClock();
  const on = memory({ clock, onEvent: seen.onEvent });
  const attempt = on.tryAcquireShared!.bind(on);
  on.tryAcquireShared = async (claim, isFenced) => {
    const reply = await attempt(claim, isFenced);
    await pause(clock, 60);
    return reply;
  };
  const { now } = Date;
  Date.now = () => clock.wall();
  try {
    const holds = [];
    for (const ms of [800, 400, 100]) {
      const options = { permits: 3, label: String(ms) };
      holds.push(withLock(on, KEY, () => pause(clock, ms), options));
      await clock.advance(50);
    }
    await Promise.all([...holds, clock.advance(1_000)]);
  } finally {
    Date.now = now;
  }
  const spans = (await seen.spans()).map((span) =>
    `${span.attributes["lock.label"]}: ${lengthOf(span)}`
  );
  // A lease starts with its request, so each span lasts 60 ms longer than the work.
  assertEquals(spans, ["100: 160", "400: 460", "800: 860"]);
});

test("otel: the listener also works with diagnostics channels", async () => {
  await using seen = open();
  const listen = (message: unknown) => seen.onEvent(message as LockEvent);
  const names = Object.values(lockChannels);
  names.forEach((name) => subscribe(name, listen));
  await withLock(memory({ onEvent: diagnostics() }), KEY, () => {});
  names.forEach((name) => unsubscribe(name, listen));
  await withLock(memory({ onEvent: diagnostics() }), KEY, () => {});
  assertEquals((await seen.spans()).length, 1);
});

const missing = redisMissing();
const where = missing ? ["memory()"] : ["memory()", "a real server"];
if (missing) test.unavailable("otel: the program on a real server", missing);
for (const place of where) {
  test(`otel: the program prints spans and metrics on ${place}`, async () => {
    const server = place === "memory()" ? undefined : await startRedis();
    try {
      const program = new URL(
        "../../examples/opentelemetry.ts",
        import.meta.url,
      );
      const env = { REDIS_URL: server?.url ?? "" };
      await using script = spawnScript(program, [], env);
      const { code } = await script.exited;
      // spawnScript() adds any output that isn't JSON to stderr.
      const output = script.stderr;
      assertEquals(code, 0, output);
      for (const name of ["lock.hold", "lock.refused", "lock.losses"]) {
        assert(output.includes(name), `no ${name} in ${output}`);
      }
      assertMatch(output, /"?lock\.outcome"?'?: ['"]expired['"]/);
      assertFalse(output.includes("a secret token"), "a result was exported");
      // Under Deno, the instrumentation can't find ioredis without a node_modules folder.
      if (server && runtime !== "deno") {
        assertMatch(output, /db\.query\.text['"]: ['"]eval/, "not traced");
      }
    } finally {
      await server?.stop();
    }
  });
}
