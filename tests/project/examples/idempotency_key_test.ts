/** `examples/idempotency_key.ts` runs its handler once for each key, on any number of servers. */
import { assertEquals, assertMatch, assertNotEquals } from "@std/assert";

import { inspectLock } from "@dreamer/utils/lock";
import { assertPending } from "../../support/pending.ts";
import type { Script } from "../../support/processes/process.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { addressOf, count, printed, startExample } from "./programs.ts";

let programs: Script[];
let one: string, other: string;

const start = (env = {}) =>
  startExample("idempotency_key.ts", { REDIS_URL: server.url, ...env });

const server = useRedis({
  async setUp() {
    programs = [start(), start()];
    [one, other] = await Promise.all(programs.map(addressOf));
  },
  async tearDown() {
    for (const program of programs) await program[Symbol.asyncDispose]();
  },
});

async function pay(
  url: string,
  key: string,
  { body = "30 €", method = "POST", user = "ann" } = {},
) {
  const headers = {
    "Idempotency-Key": key,
    "X-User": user,
    Connection: "close",
  };
  const response = await fetch(url, { method, headers, body });
  return {
    status: response.status,
    text: await response.text(),
    type: response.headers.get("Content-Type"),
    location: response.headers.get("Location"),
    replayed: response.headers.get("Idempotent-Replayed"),
  };
}

test("a retry gets the first status, headers and body, marked as a replay", async () => {
  const first = await pay(one, "retried");
  assertEquals(
    [first.status, first.text, first.replayed],
    [201, '{"order":"30 €"}', null],
  );
  assertMatch(first.location!, /^\/receipts\//);
  const retries = [one, one, other, other].map((url) => pay(url, "retried"));
  for (const retry of await Promise.all(retries)) {
    assertEquals(retry, { ...first, replayed: "true" });
  }
  assertEquals(count(printed(programs), /pay ann:retried/g), 1);
});

test("a refusal without a body is replayed too", async () => {
  await pay(one, "refused", { method: "PUT" });
  const { status, text, replayed } = await pay(other, "refused", {
    method: "PUT",
  });
  assertEquals([status, text, replayed], [405, "", "true"]);
});

test("the same key with another body, path, query or method gets 422", async () => {
  await pay(one, "reused");
  const responses = [
    await pay(other, "reused", { body: "31 €" }),
    await pay(`${other}/refunds`, "reused"),
    await pay(`${other}/?twice`, "reused"),
    await pay(other, "reused", { method: "PUT" }),
  ];
  assertEquals(responses.map(({ status }) => status), [422, 422, 422, 422]);
});

test("a missing or overlong key gets 400", async () => {
  for (const key of ["", "k".repeat(256)]) {
    assertEquals((await pay(one, key)).status, 400);
  }
});

test("nobody gets the response of another user", async () => {
  const { location } = await pay(one, "a:b");
  for (const [user, key] of [["bob", "a:b"], ["ann:a", "b"]]) {
    const response = await pay(one, key, { user });
    assertEquals(response.status, 201);
    assertNotEquals(response.location, location);
  }
});

test("a retry runs the handler again if it has thrown", async () => {
  await server.command("SET", "payments", "makes the provider fail");
  assertEquals((await pay(one, "failed")).status, 503);
  await server.command("DEL", "payments");
  const { status, replayed } = await pay(other, "failed");
  assertEquals([status, replayed], [201, null]);
});

test("a retry waits while the first request runs, and repeats no payment if its server is killed", async () => {
  await server.command("DEL", "payments");
  await using slow = start({ PAYMENT_MS: "600000" });
  const url = await addressOf(slow);
  const killed = pay(url, "slow").catch(() => "no response");
  await until(
    "the payment has started",
    () => server.command("HLEN", "payments"),
  );
  const [key] = await server.command(
    "KEYS",
    "lock:idempotency:*:slow",
  ) as string[];
  const client = (args: string[]) => server.command(...args);
  const retry = pay(other, "slow");
  await until(
    "the retry waits",
    async () => (await inspectLock(client, key)).waiting,
  );
  await assertPending(retry);
  assertEquals(count(printed(programs), /pay ann:slow/g), 0);
  slow.kill();
  assertEquals(await killed, "no response");
  await server.command("PEXPIRE", key, 0);
  assertEquals((await retry).status, 201);
  assertEquals(await server.command("HKEYS", "payments"), ["ann:slow"]);
});
