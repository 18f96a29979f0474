/** Requests that share a client over HTTP, on a platform that ends the timers of each. */
import { assertEquals } from "@std/assert";
import { AsyncLocalStorage } from "node:async_hooks";
import { Redis } from "ioredis";

import { type CommandFunction, withLock } from "@dreamer/utils/lock";
import { startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";

test(
  "requests whose timers end with them need none of each other",
  async () => {
    const { setTimeout: start, clearTimeout: end } = globalThis;
    const request = new AsyncLocalStorage<Parameters<typeof end>[0][]>();
    const sleep = (ms: number) => new Promise((done) => start(done, ms));
    const handle = async (work: () => Promise<unknown>) => {
      const timers: Parameters<typeof end>[0][] = [];
      try {
        return await request.run(timers, work);
      } finally {
        timers.forEach((timer) => end(timer));
      }
    };
    const server = await startRedis();
    const client = new Redis(server.url);
    // Never notified, as over HTTP.
    const on: CommandFunction = ([name, ...words]) =>
      client.call(name, ...words);
    globalThis.setTimeout = ((callback: () => void, ms?: number) => {
      const timer = start(callback, ms);
      request.getStore()?.push(timer);
      return timer;
    }) as typeof setTimeout;
    try {
      const held = (key: string, ms: number, ttl: number) =>
        handle(() =>
          withLock(on, key, () => sleep(ms), { ttl, waitMs: 20_000 })
            .then(() => "done")
        );
      const short = held("ended:short", 100, 2);
      const long = held("ended:long", 2_500, 2);
      const waiting = Array.from(
        { length: 4 },
        () => held("ended:one", 20, 20),
      );
      assertEquals(await short, "done");
      assertEquals(await Promise.all(waiting), Array(4).fill("done"));
      assertEquals(await long, "done", "it is renewed");
    } finally {
      globalThis.setTimeout = start;
      client.disconnect();
      await server.stop();
    }
  },
  { timeoutMs: 30_000 },
);
