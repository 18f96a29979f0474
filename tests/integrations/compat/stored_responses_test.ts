/** This version and 0.7.0 replay each other's responses. The entries are those that 0.7.0 wrote to Redis. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  IdempotencyError,
  runIdempotent,
} from "@dreamer/utils/lock/idempotency";
import { neverCalled } from "../../support/errors.ts";
import { lockOf, post, send, wrap } from "../../support/idempotent.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

/** Each entry starts with the random id of its run. */
const RUN_ID = "3e1a6f9044cd2419338ae2baa477674e";

const SAMPLES = [{
  key: "a:b",
  body: "30 €",
  respond: () =>
    new Response("paid", {
      status: 201,
      headers: { "Content-Type": "text/plain" },
    }),
  entry:
    '40000 {"fingerprint":"dbed5aaa36b6caf264aed24d43c4cda91e4b882edb3c4ef805a5c45810c70166","status":201,"headers":[["content-type","text/plain"]],"base64":"cGFpZA=="}',
  replay: "201 paid again",
}, {
  key: "upload",
  body: "x".repeat(100_000),
  respond: () => new Response(null, { status: 204 }),
  entry:
    '40000 {"fingerprint":"d93be9440c690ad337c493b28941f2e4802d51c4446bde59699abec525a643b8","status":204,"headers":[],"base64":""}',
  replay: "204  again",
}, {
  key: "moved",
  body: "30 €",
  respond: () =>
    new Response(null, { status: 308, headers: { Location: "/v2/pay" } }),
  entry:
    '40000 {"fingerprint":"dbed5aaa36b6caf264aed24d43c4cda91e4b882edb3c4ef805a5c45810c70166","status":308,"headers":[["location","/v2/pay"]],"base64":""}',
  added: ',"destination":"/v2/pay"',
  replay: "308  again",
}, {
  key: "renamed",
  body: "30 €",
  respond: () =>
    new Response(null, { status: 301, headers: { Location: "/v2/pay" } }),
  entry:
    '40000 {"fingerprint":"dbed5aaa36b6caf264aed24d43c4cda91e4b882edb3c4ef805a5c45810c70166","status":301,"headers":[["location","/v2/pay"]],"base64":""}',
  added: ',"destination":"/v2/pay"',
  replay: "301  again",
}, {
  key: "events",
  body: "30 €",
  respond: () =>
    new Response("", { headers: { "Content-Type": "text/event-stream" } }),
  entry:
    '40000 {"fingerprint":"dbed5aaa36b6caf264aed24d43c4cda91e4b882edb3c4ef805a5c45810c70166","status":200}',
  replay: "410 IDEMPOTENCY_RESPONSE_GONE",
}];

const resultKeyOf = (key: string) => `{${lockOf(key)}}:result`;

test("the entries of 0.7.0 are replayed", async () => {
  await using server = await startRedis();
  const handle = wrap((args: string[]) => server.command(...args), neverCalled);
  for (const { key, body, entry, replay } of SAMPLES) {
    await server.command(
      "SET",
      resultKeyOf(key),
      `${RUN_ID} ${entry}`,
      "EX",
      86_400,
    );
    assertEquals(await send(handle, post(key, { body })), [replay]);
  }
});

test("new entries are the same as those of 0.7.0, apart from a member that it ignores", async () => {
  await using server = await startRedis();
  const client = (args: string[]) => server.command(...args);
  for (const { key, body, respond, entry, added = "" } of SAMPLES) {
    await send(wrap(client, respond, { ttl: 30 }), post(key, { body }));
    const written = String(await server.command("GET", resultKeyOf(key)));
    assertEquals(
      written.replace(/^[\da-f]{32} /, ""),
      entry.replace(/}$/, `${added}}`),
    );
  }
});

/** Responses to a POST to `/` with `payload` as its body, which is how `runIdempotent()` stores a call. */
const CALLS = [{
  key: "route",
  payload: ["POST", "/payments?now", { to: "Zoë", cents: 30 }],
  result: "€",
  entry:
    '40000 {"fingerprint":"6ce1cdf7f765b7a8e9a408b355dacbb14c8b380aa15e60faf0fd909b7804300f","status":200,"headers":[["content-type","text/plain;charset=UTF-8"]],"base64":"4oKs"}',
}, {
  key: "event",
  entry:
    '40000 {"fingerprint":"641443c50964766116d7ced20b971644195681749e4d78ae6a830438c5f11973","status":200,"headers":[],"base64":""}',
}];

test("runIdempotent() replays a stored response, and refuses another payload", async () => {
  await using server = await startRedis();
  const client = (args: string[]) => server.command(...args);
  for (const { key, payload, result, entry } of CALLS) {
    await server.command(
      "SET",
      resultKeyOf(key),
      `${RUN_ID} ${entry}`,
      "EX",
      86_400,
    );
    const retry = (key: string, payload: unknown) =>
      runIdempotent<unknown>(client, neverCalled, {
        caller: "ann",
        key,
        payload,
      });
    assertEquals(await retry(key, payload), result);
    assertEquals(await retry(`"${key}"`, payload), result);
    const refusal = await assertRejects(() => retry(key, 31), IdempotencyError);
    assertEquals(refusal.status, 422);
  }
});

test("runIdempotent() stores the same entry as that response, and idempotent() replays it", async () => {
  await using server = await startRedis();
  const client = (args: string[]) => server.command(...args);
  const handle = wrap(client, neverCalled);
  for (const { key, payload, result, entry } of CALLS) {
    const options = { caller: "ann", key, payload, ttl: 30 };
    await runIdempotent(client, () => result, options);
    const written = String(await server.command("GET", resultKeyOf(key)));
    assertEquals(written.slice(RUN_ID.length + 1), entry);
    const retries = [payload, 31].map((it) =>
      post(key, { body: JSON.stringify(it) ?? null }, "/")
    );
    assertEquals(await send(handle, ...retries), [
      `200 ${result ?? ""} again`,
      "422 IDEMPOTENCY_KEY_REUSED",
    ]);
  }
});
