/** Turns the library's telemetry on with an SDK of its own, so that no global changes. */
import * as otel from "@opentelemetry/api";
import {
  type DataPoint,
  type Histogram,
  MeterProvider,
  MetricReader,
} from "@opentelemetry/sdk-metrics";
import {
  BasicTracerProvider,
  type ReadableSpan,
} from "@opentelemetry/sdk-trace-base";
import { AsyncLocalStorage } from "node:async_hooks";

import {
  instrumentLocks,
  type InstrumentOptions,
} from "@dreamer/utils/lock/otel";

const done = () => Promise.resolve();

/** Collects metrics only on request. */
class Reader extends MetricReader {
  protected onForceFlush = done;
  protected onShutdown = done;
}

export const idOf = (span: ReadableSpan): string => span.spanContext().spanId;

/** Records spans and metrics until the result is disposed. */
export function openTelemetry(options?: InstrumentOptions) {
  const started: ReadableSpan[] = [];
  const tracers = new BasicTracerProvider({
    spanProcessors: [{
      onStart: (span) => void started.push(span),
      onEnd() {},
      forceFlush: done,
      shutdown: done,
    }],
  });
  const reader = new Reader();
  const meters = new MeterProvider({ readers: [reader] });
  const storage = new AsyncLocalStorage<otel.Context>();
  const active = () => storage.getStore() ?? otel.ROOT_CONTEXT;
  const { getSpan, setSpan, deleteSpan } = otel.trace;
  const api = {
    metrics: { getMeterProvider: () => meters },
    trace: { getSpan, setSpan, deleteSpan, getTracerProvider: () => tracers },
    context: {
      active,
      with: <A extends unknown[], R>(
        context: otel.Context,
        fn: (...args: A) => R,
        _this?: unknown,
        ...args: A
      ) => storage.run(context, fn, ...args),
    },
  };
  const named = (step: string) =>
    started.filter(({ name }) => name.startsWith(`lock.${step}`));
  const collect = async () =>
    (await reader.collect()).resourceMetrics.scopeMetrics
      .flatMap(({ metrics }) => metrics);

  return {
    api,
    /** Every span, in the order in which they started. */
    started,
    /** Returns the spans of one step, such as `hold`. */
    named,
    collect,
    activeId: () => getSpan(active())?.spanContext().spanId,
    /** Describes how each span of a step ended, as in "lost deleted LOCK_LOST error". */
    outcomes: (step: string) => named(step).map(describe),
    /** Returns the data points of a step's histogram. */
    points: async (step: string) =>
      (await collect())
        .filter(({ descriptor }) => descriptor.name === `lock.${step}.duration`)
        .flatMap(({ dataPoints }) => dataPoints as DataPoint<Histogram>[]),
    /** Calls `fn` inside a span of the application, and passes it that span's id. */
    inRequest<T>(fn: (id: string) => T): T {
      const span = tracers.getTracer("test").startSpan("request");
      const context = setSpan(otel.ROOT_CONTEXT, span);
      return storage.run(context, fn, span.spanContext().spanId);
    },
    [Symbol.dispose]: instrumentLocks(api, options),
  };
}

function describe({ attributes, ended, status }: ReadableSpan): string {
  if (!ended) return "open";
  const isError = status.code === otel.SpanStatusCode.ERROR;
  return [
    attributes["lock.outcome"],
    attributes["lock.reason"],
    attributes["error.type"],
    isError && "error",
  ].filter(Boolean).join(" ");
}
