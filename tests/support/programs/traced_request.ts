/** Handles one traced request, which holds a lock until it gets a message. Deno exports its spans. */
import * as otel from "@opentelemetry/api";
import { Redis } from "ioredis";
import { once } from "node:events";
import process from "node:process";

import { withLock } from "@dreamer/utils/lock";
import { instrumentLocks } from "@dreamer/utils/lock/otel";

instrumentLocks(otel, { keyOf: (key) => key });

const [url, key] = process.argv.slice(2);
const client = new Redis(url);
const tracer = otel.trace.getTracer("shop");

const inSpan = (name: string, work: () => Promise<unknown>) =>
  tracer.startActiveSpan(name, (span) => work().finally(() => span.end()));

async function work(): Promise<void> {
  console.log(JSON.stringify({ type: "holding" }));
  await once(process.stdin, "data");
}

await inSpan(
  "request",
  () => withLock(client, key, () => inSpan("work", work), { waitMs: 40_000 }),
);
client.disconnect();
process.exit();
