/** `once()` across several processes, one of which may be killed or paused. */
import { assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import { untilNotifiable } from "../../support/notifiable.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

const caller = new URL(
  "../../support/programs/once_caller.ts",
  import.meta.url,
);

/** Starts a server, and `count` processes that are ready to call `once()`. */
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
    /** Ends the lease of the running call. */
    expire: () => server.command("PEXPIRE", key, 0),
    /** Resolves once `count` processes are waiting for the result. */
    waiting: (count: number) => untilNotifiable({ on: redis }, key, count),
    async [Symbol.asyncDispose]() {
      for (const script of scripts) await script[Symbol.asyncDispose]();
      redis.disconnect();
      await server.stop();
    },
  };
}

test("500 callers in five processes share one run", async () => {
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

test("another process runs fn if the first one is killed", async () => {
  await using it = await open("dies", 2, 10, 60);
  const [first, second] = it.scripts;
  first.send("call");
  await first.next("running");
  second.send("call");
  await it.waiting(1);
  first.kill();
  await first.exited;
  await it.expire();
  await second.next("running");
  second.send("finish");
  const { different } = await second.next("served");
  assertEquals(different, [JSON.stringify({ by: second.pid, runs: 1 })]);
});

test("the other waiters get the result while one waiter is paused", async () => {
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
