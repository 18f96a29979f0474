/** Tests `lock/http` in Cloudflare Workers, which cancel the work of a request whose client has left. */
import { assert, assertEquals } from "@std/assert";

import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { startUpstash } from "../../support/redis/upstash_server.ts";
import { startWorker } from "../../support/web/workerd.ts";

async function start() {
  const server = await startRedis();
  const upstash = await startUpstash(server.url);
  const worker = await startWorker(
    "tests/integrations/cloudflare/http_worker.ts",
    {
      UPSTASH_URL: upstash.url,
      UPSTASH_TOKEN: upstash.token,
    },
  );
  return {
    url: worker.url,
    get: (key: string) => server.command("GET", key),
    set: (key: string) => server.command("SET", key, ""),
    async [Symbol.asyncDispose]() {
      await worker[Symbol.asyncDispose]();
      await upstash.stop();
      await server.stop();
    },
  };
}

test("Cloudflare Workers: a handler runs once, even if its client leaves", async () => {
  await using it = await start();
  for (const order of ["stays", "leaves"]) {
    const post = async (waitMs: number, signal: AbortSignal | null = null) => {
      const headers = { "Idempotency-Key": order, "X-Wait-Ms": `${waitMs}` };
      const response = await fetch(`${it.url}pay`, {
        method: "POST",
        headers,
        body: order,
        signal,
      });
      const { run, code } = await response.json();
      return `${response.status} ${run ?? code}`;
    };
    const client = new AbortController();
    const first = post(0, client.signal).catch(() => "left");
    await until("the handler runs", () => it.get(`runs:${order}`));
    if (order === "leaves") client.abort();
    const waiting = [post(30_000), post(30_000)];
    assertEquals(await post(0), "409 IDEMPOTENCY_IN_PROGRESS");
    await it.set(`finish:${order}`);
    assertEquals(await first, order === "leaves" ? "left" : "201 1");
    assertEquals(
      [...await Promise.all(waiting), await post(0)],
      ["201 1", "201 1", "201 1"],
    );
    assertEquals(await it.get(`runs:${order}`), "1");
  }
});

test("Cloudflare Workers: the lock of a stream is free when its client sees the end", async () => {
  await using it = await start();
  const text = (await fetch(`${it.url}chat`)).text();
  assertEquals(await (await fetch(`${it.url}chat`)).text(), "Busy");
  await it.set("saved");
  await it.set("finish:chat");
  assert(/^(word )+$/.test(await text));
  assertEquals(await it.get("lock:chat"), null);
});

test("Cloudflare Workers: if the client leaves, the lock lasts until the work has stopped", async () => {
  await using it = await start();
  const client = new AbortController();
  await fetch(`${it.url}chat`, { signal: client.signal });
  client.abort();
  await until("the signal aborts", async () => await it.get("stopped") === "");
  assertEquals(await (await fetch(`${it.url}chat`)).text(), "Busy");
  await it.set("saved");
  await until(
    "the lock is released",
    async () => await it.get("lock:chat") === null,
    20_000,
  );
});
