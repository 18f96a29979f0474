/**
 * A client over HTTP sends a command again when the answer was lost, and does not say so. The
 * second answer to a release is that the lock is gone: it was released, and not lost.
 */
import { assertEquals } from "@std/assert";
import { Redis } from "@upstash/redis";

import { acquireLock, redis, withLock } from "@dreamer/utils/lock";
import { startRedis } from "../support/redis_server.ts";
import { test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";
import { startUpstash } from "../support/upstash_server.ts";

test("a release over HTTP whose answer gets lost is no loss of the lock", async () => {
  await using server = await startRedis();
  await using http = await startUpstash(server.url);
  const { fetch } = globalThis;
  let lost: string | undefined;
  let requests = 0;
  globalThis.fetch = async (url, init) => {
    requests++;
    const response = await fetch(url, init);
    if (lost === undefined || !String(init?.body).includes(lost)) {
      return response;
    }
    await response.text();
    lost = undefined;
    throw new TypeError("fetch failed");
  };
  const told: string[] = [];
  const onEvent = ({ type }: { type: string }) => void told.push(type);
  const client = new Redis({ url: http.url, token: http.token });
  const on = redis(client, { onEvent });
  try {
    await withLock(on, "k", () => {});
    const work = withLock(on, "k", ({ owner }) => {
      lost = owner;
      return "done";
    });
    assertEquals(await work, "done");
    assertEquals(lost, undefined);
    assertEquals(told.filter((type) => type === "lost"), []);
    // One that was deleted is still reported.
    const lock = await acquireLock(on, "k");
    await server.command("DEL", "k");
    assertEquals(await lock.release(), false);
    assertEquals(told.slice(-2), ["acquired", "lost"]);
    const before = requests;
    await new Promise((resolve) => setTimeout(resolve, 1_200));
    assertEquals(requests - before, 0);
  } finally {
    globalThis.fetch = fetch;
  }
});

test("an attempt over HTTP that arrives after the release locks nobody out", async () => {
  await using server = await startRedis();
  await using http = await startUpstash(server.url);
  const { fetch } = globalThis;
  let deliver: (() => Promise<Response>) | undefined;
  globalThis.fetch = (url, init) => {
    if (deliver || !String(init?.body).includes("lock:late")) {
      return fetch(url, init);
    }
    deliver = () => fetch(url, init);
    return Promise.reject(new TypeError("fetch failed"));
  };
  const closing = new AbortController();
  const { url, token } = http;
  const client = new Redis({ url, token, signal: closing.signal });
  const isFree = async () => await server.command("EXISTS", "lock:late") === 0;
  try {
    await withLock(client, "first", () => {});
    await withLock(client, "lock:late", () => {}, { ttl: 600 });
    await (await deliver!()).text();
    assertEquals(await isFree(), false, "the copy has acquired it");
    await until("it is free", isFree);
  } finally {
    closing.abort();
    globalThis.fetch = fetch;
  }
  await timersEnd();
});
