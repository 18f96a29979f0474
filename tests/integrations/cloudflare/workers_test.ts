/** Tests locks in Cloudflare Workers, where a timer ends with the request that set it. */
import { assertEquals } from "@std/assert";

import { startRedis } from "../../support/redis/server.ts";
import { sleep } from "../../support/time/sleep.ts";
import { test } from "../../support/test.ts";
import { startUpstash } from "../../support/redis/upstash_server.ts";
import { startWorker } from "../../support/web/workerd.ts";
import type { Job } from "./worker.ts";

test(
  "Cloudflare Workers: requests that share a client don't share timers",
  async () => {
    const servers = await Promise.all([1, 2, 3].map(() => startRedis()));
    const rest = await Promise.all(servers.map(({ url }) => startUpstash(url)));
    await using worker = await startWorker(
      "tests/integrations/cloudflare/worker.ts",
      {
        UPSTASH_URLS: rest.map(({ url }) => url).join(" "),
        UPSTASH_TOKEN: rest[0].token,
      },
    );
    const request = async (job: Job) => {
      const body = JSON.stringify(job);
      const response = await fetch(worker.url, { method: "POST", body });
      return await response.text();
    };
    const remote = ["client", "send", "observed", "quorum"] as const;
    for (const on of [...remote, "memory", "localQuorum"] as const) {
      const lasting = { ttl: 3 };
      const short = request({
        on,
        key: `${on}:short`,
        workMs: 500,
        options: lasting,
      });
      const long = request({
        on,
        key: `${on}:long`,
        workMs: 4_500,
        options: lasting,
      });
      // The first of these requests finishes long before the last one gets the lock.
      const waiting = Array.from(
        { length: 6 },
        () =>
          request({
            on,
            key: `${on}:one`,
            workMs: 20,
            options: { waitMs: 30_000 },
          }),
      );
      assertEquals(await short, "done");
      assertEquals(
        await Promise.all(waiting),
        waiting.map(() => "done"),
        `${on}: every waiter gets the lock`,
      );
      assertEquals(await long, "done", `${on}: a lock is renewed`);
    }
    const cached = (result: string) =>
      request({
        on: "client",
        key: "stale",
        workMs: 200,
        options: { waitMs: 0 },
        result,
      });
    assertEquals(
      [await cached("a"), await cached("b"), await cached("c")],
      ["a", "a", "b"],
      "a refresh does not end with its request",
    );
    const hung = {
      workMs: 3_600_000,
      options: { maxHoldMs: 100 },
      result: "d",
    };
    assertEquals(await request({ on: "client", key: "stale", ...hung }), "c");
    const get = async (verb: string, afterMs = 0) => {
      await new Promise((done) => setTimeout(done, afterMs));
      return await (await fetch(new URL(verb, worker.url))).text();
    };
    assertEquals(await get("acquire"), "true");
    servers[0].freeze();
    const verbs = ["getStatus", "getStatus", "extend"];
    assertEquals(
      await Promise.all(verbs.map((verb, i) => get(verb, i * 1_000))),
      verbs.map(() => "LockBackendError"),
      "each call on a shared Lock times out if the server is unresponsive",
    );
    assertEquals(
      await Promise.all([0, 1_000].map((ms) => get("page?part=data", ms))),
      ["503", "503"],
      "each request for the status page times out if the server is unresponsive",
    );
    servers[0].thaw();
    assertEquals(await get("page?part=data"), "200");
    await Promise.all([...rest, ...servers].map((server) => server.stop()));
  },
  { timeoutMs: 120_000 },
);

/** Starts the Worker for a test that sends nothing to Upstash. */
const startWithoutUpstash = () =>
  startWorker("tests/integrations/cloudflare/worker.ts", {
    UPSTASH_URLS: "https://a.invalid https://b.invalid https://c.invalid",
    UPSTASH_TOKEN: "unused",
  });

test("Cloudflare Workers: releaseAll() finds the calls of a request on PostgreSQL", async () => {
  await using worker = await startWithoutUpstash();
  const cancelled = await (await fetch(`${worker.url}releaseAll`)).text();
  assertEquals(cancelled, "1");
});

test("Cloudflare Workers: once() with waitUntil doesn't wait for its refresh", async () => {
  await using worker = await startWithoutUpstash();
  const results = await (await fetch(`${worker.url}refresh`)).json();
  assertEquals(results, ["old", "new"]);
});

test("Cloudflare Workers: each call times out if PostgreSQL is unresponsive", async () => {
  await using worker = await startWithoutUpstash();
  const pools = ["a pool", "a pool with a label", "a proxy"];
  for (const on of [...pools, "a quorum", "supabase-js"]) {
    const results = [0, 1_000].map(async (afterMs) => {
      await sleep(afterMs);
      return await (await fetch(`${worker.url}stalled?on=${on}`)).text();
    });
    const expected = results.map(() => "LockBackendError");
    assertEquals(await Promise.all(results), expected, on);
  }
});
