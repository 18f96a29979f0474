/** A Cloudflare Worker with a payment behind `idempotent()`, and a chat behind `streamWithLock()`. */
import { Redis } from "@upstash/redis/cloudflare";

import { idempotent, streamWithLock } from "@dreamer/utils/lock/http";

declare const UPSTASH_URL: string;
declare const UPSTASH_TOKEN: string;

/** What Cloudflare passes to a handler as its third argument. */
interface Context {
  waitUntil(promise: Promise<unknown>): void;
}

const client = new Redis({
  url: UPSTASH_URL,
  token: UPSTASH_TOKEN,
  enableTelemetry: false,
});

/** Waits until the test has set the key `name`. */
async function untilSet(name: string): Promise<void> {
  while (await client.exists(name) === 0) {
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
}

async function pay(request: Request): Promise<Response> {
  const order = await request.text();
  const run = await client.incr(`runs:${order}`);
  await untilSet(`finish:${order}`);
  return Response.json({ order, run }, { status: 201 });
}

/** Sends words until `signal` aborts or the test ends the turn, and then has more work to do. */
function chat(signal: AbortSignal): Response {
  const body = new ReadableStream({
    async pull(controller) {
      if (!signal.aborted && await client.exists("finish:chat") === 0) {
        return controller.enqueue(new TextEncoder().encode("word "));
      }
      await client.set("stopped", "");
      await untilSet("saved");
      controller.close();
    },
  });
  return new Response(body);
}

export default {
  fetch(
    request: Request,
    _: unknown,
    context: Context,
  ): Promise<Response> | Response {
    const waitUntil = (promise: Promise<void>) => context.waitUntil(promise);
    const { pathname } = new URL(request.url);
    if (pathname === "/pay") {
      const waitMs = Number(request.headers.get("X-Wait-Ms"));
      return idempotent(client, pay, {
        caller: () => "ann",
        waitMs,
        waitUntil,
      })(request);
    }
    if (pathname !== "/chat") return new Response(null, { status: 404 });
    return streamWithLock(client, "lock:chat", ({ signal }) => chat(signal), {
      ifTaken: () => new Response("Busy", { status: 423 }),
      waitUntil,
    });
  },
};
