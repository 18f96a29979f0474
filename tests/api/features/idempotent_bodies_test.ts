/** How `idempotent()` stores and replays bodies, and which ones it can't. */
import { assertEquals, assertStrictEquals } from "@std/assert";
import { once as nextEvent } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import {
  brotliCompressSync,
  deflateRawSync,
  deflateSync,
  gzipSync,
} from "node:zlib";

import { memory } from "@dreamer/utils/lock/memory";
import { neverCalled } from "../../support/errors.ts";
import {
  counter,
  type Handler,
  post,
  send,
  twice,
  wrap,
} from "../../support/idempotent.ts";
import { test } from "../../support/test.ts";

test("a redirect, and a status without a body, are replayed", async () => {
  for (const status of [204, 304]) {
    const handle = wrap(memory(), () => new Response(null, { status }));
    assertEquals(await twice(handle), [`${status} `, `${status}  again`]);
  }
  const handle = wrap(memory(), () => Response.redirect("http://a.test/", 303));
  await handle(post("k"));
  const { status, headers } = await handle(post("k"));
  assertEquals([status, headers.get("Location")], [303, "http://a.test/"]);
});

test("a replay is not compressed, whoever set Content-Encoding", async () => {
  const text = JSON.stringify({ id: 7, note: "paid ".repeat(500) }, null, 2);
  const provider = createServer((_, response) => {
    response.setHeader("Content-Encoding", "br").setHeader(
      "Connection",
      "close",
    );
    response.end(brotliCompressSync(text));
  }).listen(0, "127.0.0.1");
  await nextEvent(provider, "listening");
  const { port } = provider.address() as AddressInfo;
  const forward = () => fetch(`http://127.0.0.1:${port}`);
  const encoded = (encoding: string, body: BodyInit) => () =>
    new Response(body, { headers: { "Content-Encoding": encoding } });
  const handlers: Handler[] = [
    forward,
    () => forward().then((response) => new Response(response.body, response)),
    encoded("gzip", text),
    encoded("gzip", new Uint8Array(gzipSync(text))),
    encoded("deflate", text),
    encoded("deflate", new Uint8Array(deflateSync(text))),
    encoded("deflate", new Uint8Array(deflateRawSync(text))),
  ];
  try {
    for (const handler of handlers) {
      const handle = wrap(memory(), handler);
      await (await handle(post("k"))).arrayBuffer();
      const retry = await handle(post("k"));
      assertEquals(retry.headers.get("Content-Encoding"), null);
      assertEquals(retry.headers.get("Content-Length"), null);
      assertEquals(await retry.text(), text);
    }
  } finally {
    await new Promise((resolve) => provider.close(resolve));
  }
});

test("a short body in raw deflate is decompressed, although it is valid UTF-8", async () => {
  const headers = { "Content-Encoding": "deflate" };
  const body = new Uint8Array(deflateRawSync("true"));
  const handle = wrap(memory(), () => new Response(body, { headers }));
  await handle(post("k"));
  assertEquals(await (await handle(post("k"))).text(), "true");
});

test("a decompressed replay lacks the digest of the compressed body", async () => {
  const headers = { "Content-Encoding": "gzip", "Content-Digest": "md5=::" };
  const body = new Uint8Array(gzipSync("paid"));
  const handle = wrap(memory(), () => new Response(body, { headers }));
  await handle(post("k"));
  assertEquals((await handle(post("k"))).headers.get("Content-Digest"), null);
});

test("a request over `maxBytes` gets 413, even if it never ends", async () => {
  const handle = wrap(memory(), counter(), { maxBytes: 10 });
  const endless = new ReadableStream({
    pull: (controller) => controller.enqueue(new Uint8Array(4)),
  });
  const requests = [endless, "x".repeat(11), "x".repeat(10)]
    .map((body) => post("k", { body }));
  assertEquals(await send(handle, ...requests), [
    "413 IDEMPOTENCY_REQUEST_TOO_LARGE",
    "413 IDEMPOTENCY_REQUEST_TOO_LARGE",
    "200 run 1",
  ]);
});

test("a request that announces more than `maxBytes` gets 413 before its body has arrived", async () => {
  const handle = wrap(memory(), counter(), { maxBytes: 10 });
  const announce = (length: string, body: BodyInit) =>
    post("k", { body, headers: { "Content-Length": length } });
  const requests = [
    announce("11", new ReadableStream()),
    announce("10", "x".repeat(10)),
  ];
  assertEquals(await send(handle, ...requests), [
    "413 IDEMPOTENCY_REQUEST_TOO_LARGE",
    "200 run 1",
  ]);
});

test("a response that can't be stored reaches the first client, and a retry gets 410", async () => {
  const events = { headers: { "Content-Type": "text/event-stream" } };
  const broken = new ReadableStream({ pull: (it) => it.error(new Error()) });
  const large = new Response("x".repeat(1_000_001));
  const open = new Response(new ReadableStream(), events);
  const compressed = new Response(
    new Uint8Array(gzipSync("x".repeat(1_000_001))),
    { headers: { "Content-Encoding": "gzip" } },
  );
  for (const own of [large, compressed, open, new Response(broken)]) {
    const on = memory();
    assertStrictEquals(await wrap(on, () => own)(post("k")), own);
    const retry = await wrap(on, neverCalled)(post("k"));
    const { code, originalStatus } = await retry.json();
    assertEquals(
      [retry.status, code, originalStatus],
      [410, "IDEMPOTENCY_RESPONSE_GONE", 200],
    );
  }
  assertEquals((await large.text()).length, 1_000_001);
});

test("a body with a chunk that isn't bytes is not replayed as a success", async () => {
  for (const chunk of [{ id: 7 }, 3]) {
    const body = new ReadableStream({
      start(controller) {
        controller.enqueue(chunk);
        controller.close();
      },
    });
    const on = memory();
    await wrap(on, () => new Response(body))(post("k"));
    assertEquals(await send(wrap(on, neverCalled), post("k")), [
      "410 IDEMPOTENCY_RESPONSE_GONE",
    ]);
  }
});
