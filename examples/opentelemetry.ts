/**
 * Reports locks to OpenTelemetry. Each hold and each refusal becomes a span. Metrics show how
 * long locks are waited for and held, and how often they are refused or lost.
 *
 *     deno run --allow-net=localhost:6379 --allow-env examples/opentelemetry.ts
 *
 * It prints what an exporter would send. Without REDIS_URL, it keeps its locks in memory().
 */
import {
  type Attributes,
  type Meter,
  type Span,
  SpanStatusCode,
  type Tracer,
} from "@opentelemetry/api";
import {
  acquireLock,
  type LockEvent,
  lockKey,
  type LockTarget,
  once,
  redis,
  type RefreshFailedEvent,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { createRequire } from "node:module";
import process from "node:process";
import { fileURLToPath } from "node:url";

/** Where to report to. */
export interface Telemetry {
  tracer: Tracer;
  meter: Meter;
  /**
   * Groups keys for metrics. Each value becomes a time series, so never return the
   * key itself. Default: the prefix given to `lockKey()`.
   */
  kindOf?: (key: string) => string;
}

/** A hold whose span hasn't ended yet. */
interface OpenHold {
  key: string;
  span: Span;
  /** Milliseconds since 1970. */
  since: number;
  /** When the lock was requested. If it was free, `heldMs` counts from this time. */
  requestedAt: number;
}

/** Limits the open spans per key, because no event ends a hold that was handed over. */
const MOST_OPEN = 100;

/** Seconds, from a round trip to a batch job. */
const explicitBucketBoundaries = [
  ...[0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5],
  ...[1, 2, 5, 10, 30, 60, 300, 1800],
];

/** An observer that reports to OpenTelemetry: the `onEvent` of a backend. */
export function telemetry(
  { tracer, meter, kindOf = (key) => key.split(":")[1] ?? "other" }: Telemetry,
): (event: LockEvent | RefreshFailedEvent) => void {
  const seconds = { unit: "s", advice: { explicitBucketBoundaries } };
  const acquiring = meter.createHistogram("lock.acquire.duration", {
    ...seconds,
    description: "From the call to the grant or refusal",
  });
  const holding = meter.createHistogram("lock.hold.duration", {
    ...seconds,
    description: "From the grant to the release or loss",
  });
  const refusals = meter.createCounter("lock.refusals");
  const losses = meter.createCounter("lock.losses");
  const failures = meter.createCounter("lock.failures", {
    description: "Extensions and releases that failed",
  });

  // A key may have several holds: with `permits` or `shared`, or when the next one is granted
  // before the reply to the release arrives.
  const open = new Map<string, OpenHold[]>();

  /**
   * Events don't identify their hold, so this picks the one with the closest start time. It can
   * confuse holds of one key that started together, and the release of a lost hold can end
   * another hold's span.
   */
  function holdOf(event: LockEvent | RefreshFailedEvent): OpenHold | undefined {
    const heldMs = "heldMs" in event ? event.heldMs : 0;
    const start = Date.now() - heldMs - ("tookMs" in event ? event.tookMs : 0);
    const offMs = ({ since, requestedAt }: OpenHold) =>
      Math.min(Math.abs(since - start), Math.abs(requestedAt - start));
    return open.get(event.key)?.reduce((a, b) => offMs(b) <= offMs(a) ? b : a);
  }

  /** Ends the span of `hold`, `heldMs` after it began. */
  function end(
    hold: OpenHold | undefined,
    outcome: string,
    heldMs?: number,
  ): void {
    if (hold === undefined) return; // It was lost before its release.
    const { key } = hold;
    const others = open.get(key)!.filter((other) => other !== hold);
    if (others.length > 0) open.set(key, others);
    else open.delete(key);
    hold.span.setAttribute("lock.outcome", outcome);
    hold.span.end(heldMs === undefined ? Date.now() : hold.since + heldMs);
    if (heldMs === undefined) return;
    holding.record(heldMs / 1000, { "lock.kind": kindOf(key), outcome });
  }

  return (event) => {
    const { key, label, type } = event;
    const kind: Attributes = { "lock.kind": kindOf(key) };
    const attributes: Attributes = { ...kind, "lock.key": key };
    if (label !== undefined) attributes["lock.label"] = label;
    const hold = holdOf(event);
    const span = hold?.span;

    switch (event.type) {
      case "acquired": {
        acquiring.record(event.tookMs / 1000, { ...kind, outcome: type });
        const since = Date.now();
        if (event.fencingToken !== undefined) {
          attributes["lock.fencing_token"] = event.fencingToken;
        }
        // Its parent is the active span, usually the request that wanted the lock.
        const options = { startTime: since, attributes };
        const span = tracer.startSpan("lock.hold", options);
        const requestedAt = since - event.tookMs;
        const holds = [...open.get(key) ?? [], {
          key,
          span,
          since,
          requestedAt,
        }];
        open.set(key, holds);
        if (holds.length > MOST_OPEN) end(holds[0], "unknown");
        break;
      }
      case "refused": {
        acquiring.record(event.tookMs / 1000, { ...kind, outcome: type });
        refusals.add(1, kind);
        // A refusal is normal, so the span is not marked as an error.
        const startTime = Date.now() - event.tookMs;
        if (event.retryAfterMs !== undefined) {
          attributes["lock.retry_after_ms"] = event.retryAfterMs;
        }
        tracer.startSpan("lock.refused", { startTime, attributes })
          .end(startTime + event.tookMs);
        break;
      }
      case "extended":
        span?.addEvent("lock.extended", { "lock.ttl_ms": event.ttlMs });
        break;
      case "extend-failed":
        // Not lost yet: the next try may well succeed.
        failures.add(1, { ...kind, operation: "extend" });
        span?.recordException(event.error);
        break;
      case "lost":
        losses.add(1, { ...kind, reason: event.reason });
        span?.setStatus({
          code: SpanStatusCode.ERROR,
          message: event.error.message,
        });
        end(hold, event.reason, event.heldMs);
        break;
      case "refresh-failed":
        // Callers of once() still get the old result.
        failures.add(1, { ...kind, operation: "refresh" });
        break;
      case "released":
        end(hold, type, event.heldMs);
        break;
      case "release-failed":
        // Others may have to wait for the end of the lease, but no longer.
        failures.add(1, { ...kind, operation: "release" });
        span?.recordException(event.error as Error);
        span?.setStatus({
          code: SpanStatusCode.ERROR,
          message: "The release failed",
        });
        end(hold, type, event.heldMs);
        break;
    }
  };
}

/** Produces sample data: a hold, a refusal, a stored result and a lost lock. */
export async function showcase(on: LockTarget): Promise<void> {
  const key = lockKey("report", 7);
  await withLock(on, key, async (lock) => {
    await lock.extend();
    await acquireLock(on, key, { throwOnFail: false });
  }, { label: `process ${process.pid}`, fencing: true });
  await once(on, lockKey("login", "ann"), () => "a secret token");
  const forgotten = await acquireLock(on, lockKey("forgotten", 1), { ttl: 2 });
  while (forgotten.isAcquired()) {
    await new Promise((done) => setTimeout(done, 100));
  }
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const { BasicTracerProvider, ConsoleSpanExporter, SimpleSpanProcessor } =
    await import("@opentelemetry/sdk-trace-base");
  const {
    ConsoleMetricExporter,
    MeterProvider,
    PeriodicExportingMetricReader,
  } = await import("@opentelemetry/sdk-metrics");

  const spans = new BasicTracerProvider({
    spanProcessors: [new SimpleSpanProcessor(new ConsoleSpanExporter())],
  });
  const metrics = new MeterProvider({
    readers: [
      new PeriodicExportingMetricReader({
        exporter: new ConsoleMetricExporter(),
      }),
    ],
  });
  const onEvent = telemetry({
    tracer: spans.getTracer("locks"),
    meter: metrics.getMeter("locks"),
  });

  const url = process.env.REDIS_URL;
  if (url) {
    const { IORedisInstrumentation } = await import(
      "@opentelemetry/instrumentation-ioredis"
    );
    new IORedisInstrumentation({
      // By default, a span shows every argument of a script, including owners and the results of
      // once(). This records only the name of each command.
      dbStatementSerializer: (command) => command,
      requireParentSpan: false,
    }).setTracerProvider(spans);
    // The instrumentation hooks into require(), so it would miss an import. Under Deno, it also
    // needs a node_modules folder.
    const { Redis }: typeof import("ioredis") = createRequire(import.meta.url)(
      "ioredis",
    );
    const client = new Redis(url);
    try {
      await showcase(redis(client, { onEvent }));
    } finally {
      client.disconnect();
    }
  } else {
    await showcase(memory({ onEvent }));
  }
  // Shutting down flushes whatever is still buffered.
  await metrics.shutdown();
  await spans.shutdown();
}
