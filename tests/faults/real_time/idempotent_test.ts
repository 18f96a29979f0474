/** `idempotent()` delays the handler's response only for a few seconds. */
import { assertEquals, assertStrictEquals } from "@std/assert";

import type { CommandFunction } from "@dreamer/utils/lock";
import { idempotent } from "@dreamer/utils/lock/http";
import { memory } from "@dreamer/utils/lock/memory";
import { neverCalled } from "../../support/errors.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

const caller = () => "ann";
const post = () =>
  new Request("http://localhost", {
    method: "POST",
    headers: { "Idempotency-Key": "k" },
  });

test("the client gets its response during a stall of the server, and it is stored afterwards", async () => {
  await using server = await startRedis();
  let stall: Promise<void> | undefined;
  let recover = () => {};
  let run: Promise<void> | undefined;
  const send: CommandFunction = async (words) => {
    await stall;
    return await server.command(...words);
  };
  const response = await idempotent(send, () => {
    stall = new Promise((resolve) => recover = resolve);
    return new Response("paid");
  }, { caller, ttl: 600, waitUntil: (promise) => run = promise })(post());
  assertEquals(await response.text(), "paid");
  recover();
  await run;
  const retry = await idempotent(send, neverCalled, { caller })(post());
  assertEquals(await retry.text(), "paid");
});

test("a body that doesn't end reaches the first client, and a retry gets 410", async () => {
  const on = memory();
  const own = new Response(new ReadableStream());
  assertStrictEquals(await idempotent(on, () => own, { caller })(post()), own);
  const retry = await idempotent(on, neverCalled, { caller })(post());
  assertEquals(retry.status, 410);
});
