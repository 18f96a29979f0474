/** Runs `examples/production.ts`, but replies to a request for a ticket with endless events. */
import { setTimeout } from "node:timers/promises";

const EVENT = new TextEncoder().encode("data: 1\n\n");

Response.json = () =>
  new Response(
    new ReadableStream({
      pull: async (stream) => stream.enqueue(await setTimeout(100, EVENT)),
    }),
    { headers: { "Content-Type": "text/event-stream" } },
  );

await import("../../../examples/production.ts");
