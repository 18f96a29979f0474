/**
 * A server on `examples/serve.ts` whose request has three steps. Each step needs a new lock, which
 * `releaseAll()` would refuse, and the last two outlast the call that starts them.
 */
import { Redis } from "ioredis";
import process from "node:process";
import { setTimeout } from "node:timers/promises";

import { once, withLock } from "@dreamer/utils/lock";
import { streamWithLock } from "@dreamer/utils/lock/http";
import { serveUntilStopped, waitUntil } from "../../../examples/serve.ts";

const redis = new Redis(process.env.REDIS_URL!);

const runStep = (name: string) =>
  withLock(redis, `lock:${name}`, () => console.log(`finished ${name}`), {
    waitMs: Infinity,
  });

const loadSummary = (load: () => Promise<void>) =>
  once(redis, "lock:summary", load, { keepMs: 1, stale: 600, waitUntil });

// Store a result, and let it become stale.
await loadSummary(async () => {});
await setTimeout(10);

async function finishStream(): Promise<void> {
  await runStep("stream");
  await loadSummary(() => runStep("refresh"));
}

serveUntilStopped(redis, async () => {
  await runStep("handler");
  return await streamWithLock(redis, "lock:abandoned", ({ holdUntil }) => {
    holdUntil(finishStream());
    return new Response("The reply");
  }, { waitUntil });
});
