/** `streamWithLock()` holds a lock until the work behind a response has ended. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertStrictEquals,
  assertThrows,
} from "@std/assert";
import { Hono } from "hono";
import { compress } from "hono/compress";
import { streamSSE, streamText } from "hono/streaming";
import { Readable } from "node:stream";

import {
  acquireLock,
  inspectLock,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  releaseAll,
} from "@dreamer/utils/lock";
import {
  type StreamContext,
  type StreamOptions,
  streamWithLock,
} from "@dreamer/utils/lock/http";
import { memory } from "@dreamer/utils/lock/memory";
import { useBackends } from "../../support/backends.ts";
import { neverCalled, wrong } from "../../support/errors.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { assertPending } from "../../support/pending.ts";
import { sleep } from "../../support/time/sleep.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const { onEachBackend } = useBackends();

const isHeld = async (on: LockTarget, key: string) =>
  (await inspectLock(on, key)).held;

/** Starts a response whose body the test writes. `finished` resolves after the release. */
async function open(on: LockTarget, key: string, options: StreamOptions = {}) {
  let context!: StreamContext;
  let work!: ReadableStreamDefaultController<Uint8Array>;
  let finished!: Promise<void>;
  const body = new ReadableStream({ start: (it) => void (work = it) });
  const response = await streamWithLock(on, key, (given) => {
    context = given;
    return new Response(body, { status: 201, headers: { "X-Chat": "7" } });
  }, { ...options, waitUntil: (promise) => finished = promise });
  const write = (text: string) => work.enqueue(new TextEncoder().encode(text));
  return { ...context, response, work, write, finished };
}

/** A body that always has a chunk ready, and ends only if `signal` aborts. */
function endless(signal?: AbortSignal, bytes = 10_000): Response {
  const pull = (work: ReadableStreamDefaultController) =>
    signal?.aborted ? work.close() : work.enqueue(new Uint8Array(bytes));
  return new Response(new ReadableStream({ pull }));
}

/** Returns locks whose leases never expire, so that a test can use a short `ttl`. */
const timeless = () => memory({ clock: new FakeClock() });

onEachBackend(
  "the lock is held during the stream, and is free when the client sees the end",
  async (here, there, key) => {
    const { response, write, work, signal } = await open(here, key);
    assertEquals([response.status, response.headers.get("X-Chat")], [201, "7"]);
    write("Hello");
    await assertRejects(
      () => streamWithLock(there, key, neverCalled),
      LockNotAcquiredError,
    );
    const busy = new Response(null, { status: 423 });
    const options = { ifTaken: () => busy };
    assertStrictEquals(
      await streamWithLock(there, key, neverCalled, options),
      busy,
    );
    work.close();
    assertEquals(await response.text(), "Hello");
    await (await acquireLock(there, key)).release();
    assertFalse(signal.aborted);
  },
);

onEachBackend(
  "if the client leaves, the signal aborts, and the lock lasts until the work has ended",
  async (here, there, key) => {
    const turn = await open(here, key);
    await turn.response.body!.cancel();
    assertEquals(turn.signal.reason.name, "AbortError");
    assertFalse(turn.lock.signal.aborted);
    for (let chunk = 0; chunk < 3; chunk++) turn.write("x".repeat(1_000_000));
    await until("the body is read", () => turn.work.desiredSize === 1);
    assert(await isHeld(there, key));
    let save = () => {};
    turn.holdUntil(new Promise<void>((resolve) => save = resolve));
    turn.work.close();
    await assertPending(turn.finished);
    assert(await isHeld(there, key));
    save();
    await turn.finished;
    assertFalse(await isHeld(there, key));
  },
);

onEachBackend(
  "a failure releases the lock, and reaches the caller or the client",
  async (here, there, key) => {
    const error = new Error("The model failed");
    const failing = () =>
      streamWithLock(here, key, () => Promise.reject(error));
    assertStrictEquals(await assertRejects(failing), error);
    const { response, work, signal } = await open(there, key);
    const log = console.error;
    const logged: unknown[] = [];
    console.error = (error) => logged.push(error);
    try {
      work.error(error);
      await assertRejects(() => response.text(), Error, error.message);
    } finally {
      console.error = log;
    }
    assertEquals(logged, [error]);
    assert(signal.aborted);
    assertFalse(await isHeld(here, key));
  },
);

onEachBackend(
  "a response that isn't streamed releases the lock, even if nobody reads it",
  async (here, there, key) => {
    const redirect = Response.redirect("http://a.test/", 303);
    assertStrictEquals(
      await streamWithLock(here, key, () => redirect),
      redirect,
    );
    const response = await streamWithLock(there, key, () => new Response("Hi"));
    await (await acquireLock(here, key, { waitMs: 20_000 })).release();
    assert(response.headers.get("Content-Type")?.startsWith("text/plain"));
    assertEquals(await response.text(), "Hi");
  },
);

test("the option `signal` aborts the work, which keeps its lock", async () => {
  const request = new AbortController();
  const on = memory();
  const turn = await open(on, "k", { signal: request.signal });
  request.abort();
  assert(turn.signal.aborted && await isHeld(on, "k"));
  turn.work.close();
  await turn.finished;
});

test("a lost lock aborts the signal, and fails the client's stream", async () => {
  const clock = new FakeClock();
  const turn = await open(memory({ clock }), "k");
  await clock.advance(599_000);
  assertFalse(turn.signal.aborted);
  await clock.advance(2_000);
  assertEquals(turn.signal.reason.reason, "max-hold");
  await assertRejects(() => turn.response.text(), LockLostError);
  turn.write("Goodbye");
  await assertPending(turn.finished);
  turn.work.close();
  await turn.finished;
});

test("after a pause, the signal reports the loss before any timer has fired", async () => {
  const clock = new FakeClock();
  const turn = await open(memory({ clock }), "k", { ttl: 10 });
  clock.stall(11_000);
  assert(turn.signal.aborted);
  turn.work.close();
  await turn.finished;
});

test("a forwarded response loses the headers that described its compressed body", async () => {
  const headers = { "Content-Encoding": "gzip", "Content-Length": "2" };
  const fetched = new Response("paid", { headers });
  Object.defineProperty(fetched, "url", { value: "http://provider.test/" });
  const response = await streamWithLock(memory(), "k", () => fetched);
  assertEquals([...response.headers.keys()], ["content-type"]);
  assertEquals(await response.text(), "paid");
});

test("releaseAll() aborts the signal, and waits for the work", async () => {
  const on = memory();
  const turn = await open(on, "k");
  const releasing = releaseAll(on, { abortAfterMs: 0 });
  await until("the signal aborts", () => turn.signal.aborted);
  turn.write("Goodbye");
  await assertPending(releasing);
  turn.work.close();
  await releasing;
});

test("a body that never ends is cancelled after the lock is lost", async () => {
  let finished!: Promise<void>;
  const response = await streamWithLock(memory(), "k", () => endless(), {
    maxHoldMs: 20,
    ttlMs: 200,
    waitUntil: (promise) => finished = promise,
  }).catch(() => undefined); // On a busy machine, the lock can be lost before the response.
  await response?.body?.cancel().catch(() => {});
  await finished;
});

test("a body that ignores the signal is not read further after its lease has expired", async () => {
  const clock = new FakeClock();
  const turn = await open(memory({ clock }), "k");
  clock.stall(31_000);
  turn.write("late");
  await sleep(0);
  assertThrows(() => turn.write("later"), TypeError);
  await turn.finished;
});

test("with `graceMs`, a body can finish after the signal, and keeps its lock until then", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const turn = await open(on, "k", {
    ttl: 30,
    graceMs: 10_000,
    autoExtend: false,
  });
  await clock.advance(21_000);
  assert(turn.signal.aborted);
  turn.write("Goodbye");
  await assertPending(turn.finished);
  assert(await isHeld(on, "k"));
  turn.work.close();
  await turn.finished;
});

/** Stands in for the response of a WebSocket, whose status Node's constructor refuses. */
const upgrade = () =>
  Object.defineProperty(new Response(), "status", { value: 101 });

test("a WebSocket opens while holdUntil() keeps its lock", async () => {
  const on = memory();
  const own = upgrade();
  let close = () => {};
  const response = await streamWithLock(on, "k", ({ holdUntil }) => {
    holdUntil(new Promise<void>((resolve) => close = resolve));
    return own;
  });
  assertStrictEquals(response, own);
  const next = acquireLock(on, "k", { waitMs: 20_000 });
  await assertPending(next);
  close();
  await (await next).release();
}, { timeoutMs: 20_000 });

test("a WebSocket without holdUntil() opens after the release", async () => {
  const on = memory();
  await streamWithLock(on, "k", upgrade);
  assertFalse(await isHeld(on, "k"));
});

test("Hono's compress() doesn't hold back a stream, and HTTP/2 can carry its headers", async () => {
  const app = new Hono().use(compress()).get("/", (c) => {
    const reply = () =>
      streamText(c, async (stream) => void await stream.write("Hello"));
    return streamWithLock(memory(), "k", reply);
  });
  const response = await app.request("/", {
    headers: { "Accept-Encoding": "gzip" },
  });
  assertEquals(await response.text(), "Hello");
  assertFalse(response.headers.has("Content-Encoding"));
  assertFalse(response.headers.has("Transfer-Encoding"));
});

test("a stream that only reacts to cancel() is stopped by a pipe with the signal", async () => {
  const on = memory();
  let isCancelled = false;
  const stream = new ReadableStream({
    cancel: () => void (isCancelled = true),
  });
  const response = await streamWithLock(on, "k", ({ signal }) => {
    return new Response(stream.pipeThrough(new TransformStream(), { signal }));
  });
  await response.body!.cancel();
  await until("it is released", async () => !await isHeld(on, "k"));
  assert(isCancelled);
});

test("a client that never reads counts as gone, and gets no more than a buffer", async () => {
  for (const bytes of [1, 100_000]) {
    const on = timeless();
    const work = ({ signal }: StreamContext) => endless(signal, bytes);
    const response = await streamWithLock(on, "k", work, { ttlMs: 50 });
    await until("it is released", async () => !await isHeld(on, "k"));
    await assertRejects(() => response.text());
  }
});

test("a client that waits for a slow body is not dropped", async () => {
  const turn = await open(timeless(), "k", { ttlMs: 10 });
  const text = turn.response.text();
  for (const word of "abc") {
    turn.write(word);
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  turn.work.close();
  assertEquals(await text, "abc");
});

test("Hono's streamSSE() runs under the lock to its end, after a disconnect or a HEAD", async () => {
  const on = timeless();
  for (const method of ["GET", "HEAD"]) {
    let wasHeld: boolean | undefined;
    const app = new Hono().get("/", (c) => {
      return streamWithLock(on, "k", ({ signal }) => {
        return streamSSE(c, async (stream) => {
          while (!signal.aborted) await stream.writeSSE({ data: "word" });
          await stream.sleep(20);
          wasHeld = await isHeld(on, "k");
        });
      }, { ttlMs: 50 });
    });
    await (await app.request("/", { method })).body?.cancel();
    await until("it is released", async () => !await isHeld(on, "k"));
    assertEquals(wasHeld, true);
  }
});

test("a call of holdUntil() after the release is reported", async () => {
  const turn = await open(memory(), "k");
  turn.work.close();
  await turn.finished;
  const { error } = console;
  const logged: unknown[] = [];
  console.error = (it) => logged.push(it);
  turn.holdUntil(Promise.resolve());
  console.error = error;
  assertEquals(logged.length, 1);
});

test("a function that returns a stream, or nothing, gets an error that asks for a response", async () => {
  const on = memory();
  for (
    const result of [
      new Blob(["Hi"]).stream(),
      Readable.from(["Hi"]),
      undefined,
    ]
  ) {
    let signal!: AbortSignal;
    const fn = (context: StreamContext): Response => {
      signal = context.signal;
      return wrong(result);
    };
    await assertRejects(
      () => streamWithLock(on, "k", fn),
      TypeError,
      "fn must return a Response",
    );
    assert(signal.aborted);
    assertFalse(await isHeld(on, "k"));
  }
});

test(
  "an `ifTaken` that returns nothing gets an error that asks for a response",
  async () => {
    const on = memory();
    await using _ = await acquireLock(on, "k");
    await assertRejects(
      () => streamWithLock(on, "k", neverCalled, { ifTaken: wrong(() => {}) }),
      TypeError,
      "ifTaken must return a Response",
    );
  },
  { timeoutMs: 20_000 },
);

test("invalid arguments are rejected", async () => {
  const on = memory();
  await assertRejects(() => streamWithLock(on, "k", wrong(1)), TypeError, "fn");
  for (const options of [{ waitUntil: 1 }, { wait: 1 }, { ttl: "1" }]) {
    await assertRejects(
      () => streamWithLock(on, "k", neverCalled, wrong(options)),
      TypeError,
      Object.keys(options)[0],
    );
  }
});

test("only a stream that its handler marks as chunked forbids compression, and it isn't cached by default", async () => {
  const cacheControlOf = async (more: Record<string, string>, url = "") => {
    const headers = { "Transfer-Encoding": "chunked", ...more };
    const given = Object.defineProperty(
      new Response("text", { headers }),
      "url",
      { value: url },
    );
    const response = await streamWithLock(memory(), "k", () => given);
    await response.text();
    return response.headers.get("Cache-Control");
  };
  assertEquals(await cacheControlOf({}), "no-store, no-transform");
  assertEquals(
    await cacheControlOf({ "Cache-Control": "private" }),
    "private, no-transform",
  );
  assertEquals(await cacheControlOf({}, "http://localhost/fetched"), null);
});

test("if `waitUntil` throws, the call rejects without starting its work", async () => {
  const on = memory();
  const waitUntil = () => {
    throw new TypeError("Illegal invocation");
  };
  let runs = 0;
  const answer = () => new Response(`${++runs}`);
  await assertRejects(
    () => streamWithLock(on, "k", answer, { waitUntil }),
    TypeError,
  );
  await (await acquireLock(on, "k", { waitMs: 1_000 })).release();
  assertEquals(runs, 0);
});
