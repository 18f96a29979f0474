/**
 * Draws docs/trace.svg from the real spans of examples/opentelemetry.ts.
 *
 *     deno run -A tools/pictures/trace.ts
 */
import * as otel from "@opentelemetry/api";
import { writeFileSync } from "node:fs";

import { idOf, openTelemetry } from "../../tests/support/telemetry.ts";

const WIDTH = 720;
const PADDING = 16;
const NAMES_WIDTH = 200;
const BARS_WIDTH = 330;
const ROW_HEIGHT = 28;
/** The space between the two requests. */
const GAP = 20;
const COLORS: Record<string, string> = {
  "lock.acquire": "#c2570c",
  "lock.hold": "#1d63c9",
};

// The example uses the global API, so give that the recording SDK.
const { api, started } = openTelemetry();
otel.trace.setGlobalTracerProvider(api.trace.getTracerProvider());
otel.context.setGlobalContextManager(api.context as otel.ContextManager);
await import("../../examples/opentelemetry.ts");

const toMs = ([seconds, nanos]: otel.HrTime) => seconds * 1e3 + nanos / 1e6;
const spans = started.filter((span) => !span.parentSpanContext)
  .flatMap((request) => [
    request,
    ...started.filter((it) => it.parentSpanContext?.spanId === idOf(request)),
  ]);
const firstMs = Math.min(...spans.map((span) => toMs(span.startTime)));
const lastMs = Math.max(...spans.map((span) => toMs(span.endTime)));
const xOf = (time: otel.HrTime) =>
  Math.round(
    NAMES_WIDTH + (toMs(time) - firstMs) / (lastMs - firstMs) * BARS_WIDTH,
  );
const isFirstTrace = (row: number) =>
  spans[row].spanContext().traceId === spans[0].spanContext().traceId;
const yOf = (row: number) =>
  PADDING + (row + 0.5) * ROW_HEIGHT + (isFirstTrace(row) ? 0 : GAP);

function drawSpan(span: typeof spans[number], row: number): string[] {
  const [start, end, y] = [xOf(span.startTime), xOf(span.endTime), yOf(row)];
  const color = COLORS[span.name.split(" ")[0]] ?? "#6b7280";
  const name = span.parentSpanContext
    ? `x="${2 * PADDING}"`
    : `x="${PADDING}" font-weight="bold"`;
  const facts = [
    `${Math.round(toMs(span.duration))} ms`,
    span.attributes["lock.outcome"],
  ];
  return [
    `<text ${name} y="${y + 4}">${span.name}</text>`,
    `<rect x="${start}" y="${y - 8}" width="${
      Math.max(2, end - start)
    }" height="16" rx="2" fill="${color}" />`,
    `<text x="${NAMES_WIDTH + BARS_WIDTH + PADDING}" y="${y + 4}">${
      facts.filter(Boolean).join(", ")
    }</text>`,
    ...span.links.flatMap(({ context }) =>
      drawLink(
        (start + end) / 2,
        row,
        spans.findIndex((it) => idOf(it) === context.spanId),
      )
    ),
  ];
}

/** Draws an arrow from the row `from` up to the row `to`. */
function drawLink(x: number, from: number, to: number): string[] {
  const tip = yOf(to) + 9;
  return [
    `<path d="M${x} ${
      yOf(from) - 8
    }V${tip}m-5 7l5-7l5 7" fill="none" stroke="#111827" stroke-width="2" />`,
    `<text x="${x + 10}" y="${tip + 17}">link to the holder</text>`,
  ];
}

const height = 2 * PADDING + spans.length * ROW_HEIGHT + GAP;
const svg = [
  `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 ${WIDTH} ${height}" width="${WIDTH}" font-family="sans-serif" font-size="14" fill="#111827">`,
  `<rect width="${WIDTH}" height="${height}" rx="6" fill="#ffffff" />`,
  ...spans.flatMap(drawSpan),
  "</svg>\n",
];
writeFileSync(new URL("../../docs/trace.svg", import.meta.url), svg.join("\n"));
