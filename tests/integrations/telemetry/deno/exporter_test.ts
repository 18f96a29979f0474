/** With one line, Deno's own exporter shows that a request waited for another process. */
import { assert, assertEquals } from "@std/assert";

import { spawnScript } from "../../../support/processes/process.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const PROGRAM = new URL(
  "../../../support/programs/traced_request.ts",
  import.meta.url,
);
const KEY = "lock:account:7";

/** The parts of OTLP's JSON that this test reads. */
interface Span {
  name: string;
  traceId: string;
  spanId: string;
  parentSpanId?: string;
  startTimeUnixNano: string;
  endTimeUnixNano: string;
  attributes: { key: string; value: { stringValue?: string } }[];
}
interface Export {
  resourceSpans?: { scopeSpans: { spans: Span[] }[] }[];
  resourceMetrics?: { scopeMetrics: { metrics: { name: string }[] }[] }[];
}

const attributesOf = ({ attributes }: Span) =>
  Object.fromEntries(
    attributes.map(({ key, value }) => [key, value.stringValue]),
  );

test("two processes export a wait, and the hold that explains it", async () => {
  const exports: Export[] = [];
  await using receiver = Deno.serve(
    { hostname: "127.0.0.1", port: 0, onListen() {} },
    async (request) => {
      exports.push(await request.json());
      return Response.json({});
    },
  );
  await using server = await startRedis();
  const start = () =>
    spawnScript(PROGRAM, [server.url, KEY], {
      OTEL_DENO: "true",
      OTEL_DENO_CONSOLE: "ignore",
      OTEL_EXPORTER_OTLP_PROTOCOL: "http/json",
      OTEL_EXPORTER_OTLP_ENDPOINT: `http://127.0.0.1:${receiver.addr.port}`,
    });

  await using first = start();
  await first.next("holding");
  await using second = start();
  await until("it waits", () => server.command("EXISTS", `{${KEY}}:line`));
  for (const script of [first, second]) {
    script.send({});
    assertEquals((await script.exited).code, 0, script.stderr);
  }

  const spans = exports.flatMap((it) => it.resourceSpans ?? [])
    .flatMap((it) => it.scopeSpans).flatMap((it) => it.spans)
    .sort((a, b) => Number(a.startTimeUnixNano) - Number(b.startTimeUnixNano));
  const requests = spans.filter(({ name }) => name === "request");
  assertEquals(requests.length, 2);
  const [holder, waiter] = requests.map((request) => {
    const find = (wanted: string) =>
      spans.find(({ name, traceId }) =>
        name === wanted && traceId === request.traceId
      )!;
    const [wait, hold, work] = [
      "lock.acquire account",
      "lock.hold account",
      "work",
    ].map(find);
    assertEquals([wait, hold, work].map((it) => it.parentSpanId), [
      request.spanId,
      request.spanId,
      hold.spanId,
    ]);
    const ofLock = { "lock.name": "account", "lock.key": KEY };
    assertEquals(attributesOf(wait), { ...ofLock, "lock.outcome": "acquired" });
    assertEquals(attributesOf(hold), { ...ofLock, "lock.outcome": "released" });
    return { wait, work };
  });
  assert(
    Number(waiter.wait.startTimeUnixNano) < Number(holder.work.endTimeUnixNano),
  );

  const metrics = exports.flatMap((it) => it.resourceMetrics ?? [])
    .flatMap((it) => it.scopeMetrics).flatMap((it) => it.metrics)
    .map(({ name }) => name).filter((name) => name.startsWith("lock."));
  assertEquals(
    new Set(metrics),
    new Set(["lock.acquire.duration", "lock.hold.duration"]),
  );
});
