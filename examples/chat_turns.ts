/**
 * A user sends two messages quickly, and the answers of the chat bot get mixed up. Here each
 * chat has one turn at a time, in the order of its messages, whichever server gets them.
 *
 *     REDIS_URL=redis://localhost:6379 PORT=8080 deno run -A examples/chat_turns.ts
 *     curl -d "Hello" http://localhost:8080/chats/7
 *
 * A question and its answer are stored together. So if the server dies, the history is as if
 * the question had never been asked, and the client can send it again.
 */
import { lockKey, withLock } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import { createServer } from "node:http";
import process from "node:process";
import { text } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // After a failover, the connection may stay open at the former primary.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});

/** Stands for a language model. */
async function answer(history: string[], signal: AbortSignal): Promise<string> {
  await setTimeout(100, undefined, { signal });
  return `You said: ${history.at(-1)}`;
}

const server = createServer(async (request, response) => {
  const chat = request.url?.match(/^\/chats\/(\w+)$/)?.[1];
  if (chat === undefined) return void response.writeHead(404).end();
  // Who hangs up stops waiting. A turn that has begun goes on.
  const gone = new AbortController();
  response.once("close", () => gone.abort());
  try {
    const question = await text(request);
    const reply = await withLock(redis, lockKey("chat", chat), async (lock) => {
      const history = await redis.lrange(`chat:${chat}`, 0, -1);
      const reply = await answer([...history, question], lock.signal);
      lock.assertHeld();
      await redis.rpush(`chat:${chat}`, question, reply);
      return reply;
    }, {
      ttl: 10,
      waitMs: 60_000,
      localTurns: 0, // strictly first come, first served, also among servers
      signal: gone.signal,
    });
    response.end(`${reply}\n`);
  } catch (error) {
    if (!gone.signal.aborted) console.error(error);
    response.writeHead(503).end("Please send it again\n");
  }
});
server.listen(Number(process.env.PORT ?? 8080), "127.0.0.1", () => {
  console.log("listening on", server.address());
});
