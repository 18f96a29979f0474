/** `once()` among several processes, one of which may die. */
import { assertEquals, assertRejects } from "@std/assert";

import { inspectLock, once } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import { spawnScript } from "../support/process.ts";
import { redisMissing, startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

const caller = new URL("../support/programs/once_caller.ts", import.meta.url);

/** So many processes that are ready to call, and a client to look at them. */
async function open(key: string, count: number, callers: number, ttl: number) {
  const server = await startRedis();
  const redis = new Redis(server.url);
  const scripts = Array.from(
    { length: count },
    () => spawnScript(caller, [server.url, key, callers, ttl]),
  );
  await Promise.all(scripts.map((script) => script.next("ready")));
  return {
    scripts,
    /** Resolves once so many processes wait for the result. */
    waiting: (count: number) =>
      until(
        `${count} wait`,
        async () => (await inspectLock(redis, key)).waiting === count,
      ),
    async [Symbol.asyncDispose]() {
      for (const script of scripts) await script[Symbol.asyncDispose]();
      redis.disconnect();
      await server.stop();
    },
  };
}

function run(name: string, fn: () => Promise<void>): void {
  const missing = redisMissing();
  missing ? test.unavailable(name, missing) : test(name, fn);
}

run("500 callers in five processes share one run", async () => {
  await using it = await open("shared", 5, 100, 30);
  const { scripts } = it;
  for (const script of scripts) script.send("call");
  const runner = await Promise.any(scripts.map(async (script) => {
    await script.next("running");
    return script;
  }));
  await it.waiting(4);
  runner.send("finish");
  const result = JSON.stringify({ by: runner.pid, runs: 1 });
  for (const script of scripts) {
    const { count, different } = await script.next("served");
    assertEquals([count, different], [100, [result]]);
  }
});

run("where the process dies that runs it, another one does", async () => {
  await using it = await open("dies", 2, 10, 2);
  const [first, second] = it.scripts;
  first.send("call");
  await first.next("running");
  second.send("call");
  await it.waiting(1);
  first.kill();
  await second.next("running");
  second.send("finish");
  const { different } = await second.next("served");
  assertEquals(different, [JSON.stringify({ by: second.pid, runs: 1 })]);
});

run("a process that is stopped keeps no other from the result", async () => {
  await using it = await open("stopped", 3, 10, 60);
  const [first, second, third] = it.scripts;
  first.send("call");
  await first.next("running");
  second.send("call");
  await it.waiting(1);
  third.send("call");
  await it.waiting(2);
  second.kill("SIGSTOP");
  first.send("finish");
  const result = JSON.stringify({ by: first.pid, runs: 1 });
  assertEquals((await third.next("served")).different, [result]);
  second.kill("SIGCONT");
  assertEquals((await second.next("served")).different, [result]);
});

run("it ends with its signal, also if the server hangs", async () => {
  await using server = await startRedis();
  const client = new Redis(server.url);
  await client.ping();
  server.freeze();
  const shutdown = new AbortController();
  const options = { waitMs: 60_000, signal: shutdown.signal };
  const result = once(client, "report", () => 1, options);
  shutdown.abort(new Error("SIGTERM"));
  await assertRejects(() => result, Error, "SIGTERM");
  server.thaw();
  client.disconnect();
});
