/** The OpenTelemetry example links the wait of one request to the hold of another. */
import { assertEquals } from "@std/assert";
import { trace } from "@opentelemetry/api";
import {
  BasicTracerProvider,
  InMemorySpanExporter,
  SimpleSpanProcessor,
} from "@opentelemetry/sdk-trace-base";

import { test } from "../../support/test.ts";

test("otel: the withdrawal's wait links to the statement's hold", async () => {
  const exporter = new InMemorySpanExporter();
  const spanProcessors = [new SimpleSpanProcessor(exporter)];
  const provider = new BasicTracerProvider({ spanProcessors });
  trace.setGlobalTracerProvider(provider);
  try {
    await import("../../../examples/opentelemetry.ts");
    await provider.forceFlush();
  } finally {
    trace.disable();
  }
  const spans = exporter.getFinishedSpans();
  const hold = spans.find(({ name }) => name === "lock.hold account")!;
  const linked = spans.flatMap(({ links }) => links);
  assertEquals(linked.map(({ context }) => context), [hold.spanContext()]);
});
