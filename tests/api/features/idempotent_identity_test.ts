/** What makes two requests the same for `idempotent()`: their caller, key and content. */
import { assertEquals, assertMatch, assertRejects } from "@std/assert";

import { listLocks } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { neverCalled, wrong } from "../../support/errors.ts";
import { counter, post, send, twice, wrap } from "../../support/idempotent.ts";
import { test } from "../../support/test.ts";

test("each caller has separate keys, and the lock's key doesn't reveal the caller", async () => {
  const on = memory();
  const keys: string[] = [];
  const count = counter();
  const handle = wrap(on, async (request) => {
    for await (const { key } of listLocks(on, "*")) keys.push(key);
    return count(request);
  });
  const from = (user: string, key: string) =>
    post(key, { headers: { "X-User": user } });
  assertEquals(
    await send(handle, post("a:b"), from("bob", "a:b"), from("ann:a", "b")),
    ["200 run 1", "200 run 2", "200 run 3"],
  );
  assertEquals(keys.filter((key) => /ann|bob/.test(key)), []);
});

test("a caller of false is unprotected, but a missing id is an error", async () => {
  const handle = wrap(memory(), counter(), { caller: () => false });
  assertEquals(await twice(handle), ["200 run 1", "200 run 2"]);
  for (const id of [null, undefined, "", {}, true, NaN, 2 ** 53]) {
    const broken = wrap(memory(), neverCalled, { caller: () => wrong(id) });
    await assertRejects(() => broken(post("k")), Error, "result of caller");
  }
});

test("a caller or key that can't be an id is refused", async () => {
  for (
    const id of ["undefined", "secret:[object Promise]", "[object Object]"]
  ) {
    const broken = wrap(memory(), neverCalled, { caller: () => id });
    const { message } = await assertRejects(() => broken(post("k")), TypeError);
    assertMatch(message, /got "(undefined|\[object \w+\])"$/);
  }
  for (const key of ["undefined", "null", "pay:[object ArrayBuffer]"]) {
    assertEquals(await send(wrap(memory(), neverCalled), post(key)), [
      "400 IDEMPOTENCY_KEY_INVALID",
    ]);
  }
});

test("a numeric id is the same caller as its string", async () => {
  const ids = [7, "7", 7n, 0];
  const handle = wrap(memory(), counter(), { caller: () => ids.shift()! });
  assertEquals(
    [...await twice(handle), ...await twice(handle)],
    [...["200 run 1", "200 run 1 again"], ...["200 run 1 again", "200 run 2"]],
  );
});

test("a quoted key is the same as a bare one, and an invalid key gets 400", async () => {
  const handle = wrap(memory(), counter());
  assertEquals(await send(handle, post('a"\\b'), post('"a\\"\\\\b"')), [
    "200 run 1",
    "200 run 1 again",
  ]);
  for (const key of [null, "", '""', '"a', '"a", "b"', "é", "k".repeat(256)]) {
    assertEquals(await send(handle, post(key)), [
      "400 IDEMPOTENCY_KEY_INVALID",
    ]);
  }
  assertEquals(await send(handle, post(`"${"k".repeat(255)}"`)), ["200 run 2"]);
});

test("a doubled header gets 400, but a key may contain a comma", async () => {
  const handle = wrap(memory(), counter());
  for (const key of ["k", "7f3a", "7,7"]) {
    const request = post(key);
    for (let more = 0; more < 2; more++) {
      request.headers.append("Idempotency-Key", key);
      assertEquals(await send(handle, request), [
        "400 IDEMPOTENCY_KEY_INVALID",
      ]);
    }
  }
  for (const key of ["Lee, Ann", "k, kk", "k, k, l", "k,k", "7, 7", '"k, k"']) {
    assertEquals(await send(wrap(memory(), counter()), post(key)), [
      "200 run 1",
    ]);
  }
});

test("only POST and PATCH need a key, and GET ignores it", async () => {
  const get = { method: "GET", body: null };
  const remove = { method: "DELETE", body: null };
  const requests = [
    ...[post("k", get), post("k", get), post(null, remove)],
    ...[post("k", remove), post("k", remove), post(null, { method: "PATCH" })],
  ];
  assertEquals(await send(wrap(memory(), counter()), ...requests), [
    ...["200 run 1", "200 run 2", "200 run 3"],
    ...["200 run 4", "200 run 4 again", "400 IDEMPOTENCY_KEY_INVALID"],
  ]);
  const optional = wrap(memory(), counter(), { required: false });
  assertEquals(await send(optional, post(null), post("k"), post("k")), [
    "200 run 1",
    "200 run 2",
    "200 run 2 again",
  ]);
});

test("HEAD and OPTIONS ignore a key too", async () => {
  for (const method of ["HEAD", "OPTIONS"]) {
    const request = () => post("k", { method, body: null });
    const handle = wrap(memory(), counter());
    assertEquals(await send(handle, request(), request()), [
      "200 run 1",
      "200 run 2",
    ]);
  }
});

test("the same key with another body, method, path or query gets 422", async () => {
  const handle = wrap(memory(), counter());
  const body = new Uint8Array([254]);
  await handle(post("k", { body }));
  const others = await send(
    handle,
    post("k", { body: new Uint8Array([255]) }),
    post("k", { body, method: "PUT" }),
    post("k", { body }, "/refund"),
    post("k", { body }, "/pay?twice"),
  );
  assertEquals([...new Set(others)], ["422 IDEMPOTENCY_KEY_REUSED"]);
});

test("a client whose retry differs is not told to pay again with a new key", async () => {
  const handle = wrap(memory(), counter());
  await handle(post("k", { body: '{"amount":30}' }));
  const refusal = await handle(post("k", { body: '{ "amount": 30 }' }));
  assertMatch(
    (await refusal.json()).detail,
    /must be identical.*new key only for a new operation/,
  );
});

test("a resent form is the same request, although its boundary differs", async () => {
  const upload = (lastByte: number) => {
    const body = new FormData();
    body.set("file", new Blob([new Uint8Array([13, 10, lastByte])]), "a.pdf");
    return post("k", { body });
  };
  const handle = wrap(memory(), async (request) => {
    return new Response([...(await request.formData()).keys()].join());
  });
  assertEquals(await send(handle, upload(254), upload(254), upload(255)), [
    "200 file",
    "200 file again",
    "422 IDEMPOTENCY_KEY_REUSED",
  ]);
});

test("a body is the same however it is split into chunks", async () => {
  const inChunks = (...texts: string[]) =>
    new ReadableStream({
      start(controller) {
        // Each chunk is a view into the middle of a larger buffer.
        for (const text of texts) {
          controller.enqueue(
            new TextEncoder().encode(`<${text}>`).subarray(1, -1),
          );
        }
        controller.close();
      },
    });
  const handle = wrap(memory(), () => new Response(inChunks("pa", "", "id")));
  const requests = [inChunks("30", " €"), "30 €"].map((body) =>
    post("k", { body })
  );
  assertEquals(await send(handle, ...requests), ["200 paid", "200 paid again"]);
});
