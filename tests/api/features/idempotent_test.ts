/** `idempotent()` runs a handler once for each caller and key, and replays its response. */
import {
  assert,
  assertEquals,
  assertRejects,
  assertStrictEquals,
  assertThrows,
} from "@std/assert";
import { Hono } from "hono";
import { Hono as Hono4 } from "hono4";

import {
  forceRelease,
  inspectLock,
  LockBackendError,
  LockLostError,
  once,
  redlock,
  releaseAll,
} from "@dreamer/utils/lock";
import { idempotent } from "@dreamer/utils/lock/http";
import { memory } from "@dreamer/utils/lock/memory";
import { useBackends } from "../../support/backends.ts";
import { neverCalled, wrong } from "../../support/errors.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { countAlive } from "../../support/garbage.ts";
import {
  counter,
  type Handler,
  lockOf,
  post,
  send,
  slow,
  summary,
  twice,
  wrap,
} from "../../support/idempotent.ts";
import { sleep } from "../../support/time/sleep.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const { onEachBackend } = useBackends();

onEachBackend(
  "a retry in another process gets the status, headers and bytes, but no cookies",
  async (here, there, key) => {
    const bytes = new Uint8Array(300_000).map((_, at) => at * 7);
    const headers = { Location: "/receipts/1", "Set-Cookie": "session=1" };
    const own = new Response(bytes, { status: 201, headers });
    const first = await wrap(here, async (request) => {
      assertEquals(await request.text(), "30 €");
      return own;
    })(post(key));
    assertStrictEquals(first, own);
    const retry = await wrap(there, neverCalled)(post(key));
    assertEquals(
      [retry.status, ...retry.headers],
      [201, ["idempotent-replayed", "true"], ["location", "/receipts/1"]],
    );
    for (const response of [first, retry]) {
      const body = new Uint8Array(await response.arrayBuffer());
      assert(body.join() === bytes.join(), "the bytes differ");
    }
  },
);

onEachBackend(
  "a retry gets 409 while the first request runs, or waits with `waitMs`",
  async (here, there, key) => {
    const { handler, started, finish } = slow();
    const first = wrap(here, handler)(post(key));
    await started;
    for (const on of [here, there]) {
      const refusal = await wrap(on, neverCalled)(post(key));
      assertEquals(refusal.headers.get("Retry-After"), "1");
      assertEquals(await summary(refusal), "409 IDEMPOTENCY_IN_PROGRESS");
    }
    const patient = wrap(there, neverCalled, { waitMs: 40_000 });
    const waiting = [post(key), post(key), post(key, { body: "31 €" })]
      .map((request) => patient(request));
    await until("they wait", async () => {
      return (await inspectLock(here, lockOf(key))).waiting;
    });
    finish();
    assertEquals(await Promise.all([first, ...waiting].map(summary)), [
      "200 paid",
      "200 paid again",
      "200 paid again",
      "422 IDEMPOTENCY_KEY_REUSED",
    ]);
  },
);

onEachBackend(
  "a retry runs the handler again after an exception or a failure that may pass",
  async (here, there, key) => {
    const error = new LockBackendError("k", "from a lock of the handler");
    const throwing = wrap(here, () => Promise.reject(error));
    assertStrictEquals(await assertRejects(() => throwing(post(key))), error);
    const inits = [500, 503, 401, 403, 408, 421, 423, 425, 429, 499].map((
      status,
    ) => ({
      status,
    }));
    const busy = { status: 409, headers: { "Retry-After": "1" } };
    for (const [index, init] of [...inits, busy, { status: 402 }].entries()) {
      const handle = wrap(index % 2 ? here : there, counter(init), {
        keep: 60,
      });
      assertEquals(await summary(handle(post(key))), `${init.status} run 1`);
    }
    const retry = wrap(here, neverCalled)(post(key));
    assertEquals(await summary(retry), "402 run 1 again");
  },
);

onEachBackend(
  "the client gets its response even if the lock was lost, and so does a later retry",
  async (here, there, key) => {
    const errors: unknown[] = [];
    const handle = wrap(here, async () => {
      await forceRelease(there, lockOf(key));
      return new Response("paid");
    }, { onError: (error) => errors.push(error) });
    assertEquals(await summary(handle(post(key))), "200 paid");
    assert(errors.length === 1 && errors[0] instanceof LockLostError);
    const retry = wrap(there, neverCalled)(post(key));
    assertEquals(await summary(retry), "200 paid again");
  },
);

onEachBackend(
  "a request that has lost its lock doesn't replace the response of its retry",
  async (here, there, key) => {
    const first = wrap(here, async () => {
      await forceRelease(there, lockOf(key));
      await wrap(there, () => new Response("second"))(post(key));
      return new Response("first");
    }, { onError: () => {} });
    assertEquals(await send(first, post(key), post(key)), [
      "200 first",
      "200 second again",
    ]);
  },
);

onEachBackend(
  "a response is stored although its handler outlasts `abortAfterMs` of a shutdown",
  async (here, there, key) => {
    const { handler, started, finish } = slow();
    const errors: unknown[] = [];
    const onError = (error: unknown) => errors.push(error);
    const first = wrap(here, handler, { onError })(post(key));
    await started;
    const releasing = releaseAll(here, { abortAfterMs: 0 });
    await sleep(50); // The handler has no signal, so there is no event to wait for.
    finish();
    await releasing;
    assertEquals(await summary(first), "200 paid");
    const retry = wrap(there, neverCalled)(post(key));
    assertEquals(await summary(retry), "200 paid again");
    assertEquals(errors, []);
  },
);

onEachBackend(
  "a running handler keeps its lock during a releaseAll() without `abortAfterMs`",
  async (here, there, key) => {
    const { handler, started, finish } = slow();
    const errors: unknown[] = [];
    const onError = (error: unknown) => errors.push(error);
    const first = wrap(here, handler, { onError })(post(key));
    await started;
    const releasing = releaseAll(here);
    const retry = () => summary(wrap(there, counter())(post(key)));
    await sleep(50); // A release would have no event to wait for.
    const during = await retry();
    finish();
    await releasing;
    assertEquals(
      [during, await summary(first), await retry(), errors],
      ["409 IDEMPOTENCY_IN_PROGRESS", "200 paid", "200 paid again", []],
    );
  },
);

onEachBackend(
  "if the first request fails, one of the waiting requests runs the handler",
  async (here, there, key) => {
    const failures: Handler[] = [
      () => new Response("down", { status: 500 }),
      () => Promise.reject(new Error("down")),
    ];
    for (const [index, fail] of failures.entries()) {
      const { handler, started, finish } = slow();
      const failing: Handler = (it) => handler().then(() => fail(it));
      const request = () => post(`${key}${index}`);
      const first = wrap(here, failing)(request()).catch(() => {});
      await started;
      const count = counter();
      const waiting = [here, here, there]
        .map((on) => summary(wrap(on, count, { waitMs: 40_000 })(request())));
      await until("they wait", async () => {
        return (await inspectLock(here, lockOf(`${key}${index}`))).waiting;
      });
      finish();
      await first;
      assertEquals((await Promise.all(waiting)).sort(), [
        "200 run 1",
        "200 run 1 again",
        "200 run 1 again",
      ]);
    }
  },
);

test("Retry-After lets a retry run the handler only after an error", async () => {
  const headers = { "Retry-After": "1" };
  const retries = [
    [202, "run 1 again"],
    [303, "run 1 again"],
    [400, "run 2"],
  ] as const;
  for (const [status, retry] of retries) {
    const handle = wrap(memory(), counter({ status, headers }));
    assertEquals(await twice(handle), [
      `${status} run 1`,
      `${status} ${retry}`,
    ]);
  }
});

test("an `onError` that rejects is logged, and doesn't end the process", async () => {
  const down = () => Promise.reject(new Error("NOAUTH"));
  const failure = new Error("The logger is down");
  const handle = wrap(down, neverCalled, {
    onError: () => Promise.reject(failure),
  });
  const { error } = console;
  const logged: unknown[] = [];
  console.error = (it) => logged.push(it);
  try {
    assertEquals((await handle(post("k"))).status, 503);
    await until("it is logged", () => logged.includes(failure));
  } finally {
    console.error = error;
  }
});

test("`keep` can be async, and if it fails, the response is stored by default", async () => {
  const errors: unknown[] = [];
  const onError = (error: unknown) => errors.push(error);
  const functions = [
    () => Promise.resolve(60),
    ...[() => undefined, () => NaN, () => JSON.parse("")],
  ];
  for (const keep of functions) {
    const handle = wrap(memory(), counter(), { keep: wrong(keep), onError });
    assertEquals(await twice(handle), ["200 run 1", "200 run 1 again"]);
  }
  assertEquals(errors.length, 3);
});

test("a function in `keep` can read the body, and the client still gets it", async () => {
  const keep = async (it: Response) => await it.text() === "run 1" ? 0 : 60;
  const handle = wrap(memory(), counter(), { keep });
  assertEquals(await send(handle, post("k"), post("k"), post("k")), [
    "200 run 1",
    "200 run 2",
    "200 run 2 again",
  ]);
});

test("the client gets 503 if the lock server fails, and the handler doesn't run", async () => {
  const errors: unknown[] = [];
  const down = () =>
    Promise.reject(new Error("NOAUTH Authentication required"));
  const handle = wrap(down, neverCalled, { onError: (e) => errors.push(e) });
  const refusal = await handle(post("k"));
  assertEquals(refusal.headers.get("Retry-After"), "1");
  assertEquals(await summary(refusal), "503 IDEMPOTENCY_UNAVAILABLE");
  assert(errors.length === 1 && errors[0] instanceof LockBackendError);
});

test("a mistake in a backend is thrown, and not reported as an outage", async () => {
  const on = memory();
  const mistake = new TypeError("rows is not iterable");
  on.results!.read = () => Promise.reject(mistake);
  const handle = wrap(on, neverCalled);
  assertStrictEquals(await assertRejects(() => handle(post("k"))), mistake);
});

test("`keep` sets how long a response is replayed, and a function decides for each", async () => {
  const clock = new FakeClock();
  const byDefault = wrap(memory({ clock }), counter());
  const keep = ({ status }: Response) => status === 500 ? 60 : 0;
  const failing = wrap(memory({ clock }), counter({ status: 500 }), { keep });
  const passing = wrap(memory({ clock }), counter(), { keep });
  assertEquals(await twice(byDefault), ["200 run 1", "200 run 1 again"]);
  assertEquals(await twice(failing), ["500 run 1", "500 run 1 again"]);
  assertEquals(await twice(passing), ["200 run 1", "200 run 2"]);
  await clock.advance(86_399_000);
  assertEquals(await send(failing, post("k")), ["500 run 2"]);
  assertEquals(await send(byDefault, post("k")), ["200 run 1 again"]);
  await clock.advance(2_000);
  assertEquals(await send(byDefault, post("k")), ["200 run 2"]);
});

test("`keepMs` is `keep` in milliseconds", async () => {
  const sameDurations = [
    { keep: 60 },
    { keep: () => 60 },
    { keepMs: 60_000 },
    { keepMs: () => 60_000 },
  ];
  for (const options of sameDurations) {
    const clock = new FakeClock();
    const handle = wrap(memory({ clock }), counter(), options);
    await handle(post("k"));
    await clock.advance(59_000);
    assertEquals(await send(handle, post("k")), ["200 run 1 again"]);
    await clock.advance(2_000);
    assertEquals(await send(handle, post("k")), ["200 run 2"]);
  }
});

test("`ttl` and `ttlMs` set how long a stopped process blocks retries", async () => {
  for (const options of [{ ttl: 5 }, { ttlMs: 5_000 }]) {
    const on = memory({ clock: new FakeClock() });
    const reportLease = async () =>
      Response.json((await inspectLock(on, lockOf("k"))).leaseMs);
    assertEquals(await send(wrap(on, reportLease, options), post("k")), [
      "200 5000",
    ]);
  }
});

test("a network error is not stored, whatever `keep` says", async () => {
  for (const keep of [60, () => 60]) {
    const on = memory();
    const error = Response.error();
    assertStrictEquals(await wrap(on, () => error, { keep })(post("k")), error);
    assertEquals(await twice(wrap(on, counter())), [
      "200 run 1",
      "200 run 1 again",
    ]);
  }
});

test("if `waitUntil` throws, the wrapper rejects without starting its handler", async () => {
  const on = memory();
  const waitUntil = () => {
    throw new TypeError("Illegal invocation");
  };
  const broken = wrap(on, () => new Response("first"), { waitUntil });
  await assertRejects(() => broken(post("k")), TypeError, "Illegal invocation");
  assertEquals(await send(wrap(on, counter()), post("k")), ["200 run 1"]);
});

test("the handler and `caller` get the original arguments, and `waitUntil` gets the run", async () => {
  const request = post("k");
  const seen: unknown[][] = [];
  const runs: Promise<void>[] = [];
  await idempotent(memory(), (...args: [Request, string]) => {
    seen.push(args);
    return new Response();
  }, {
    caller: (...args) => (seen.push(args), "ann"),
    waitUntil: (run) => runs.push(run),
  })(request, "env");
  assert(seen.every(([first, env]) => first === request && env === "env"));
  assertEquals([seen.length, await Promise.all(runs)], [2, [undefined]]);
});

test("a clone lives as long as its request, because undici 6.21 would cancel both bodies", async () => {
  const request = post("k");
  const clones: WeakRef<object>[] = [];
  request.clone = () => {
    const clone = Request.prototype.clone.call(request);
    clones.push(new WeakRef(clone));
    return clone;
  };
  await wrap(memory(), counter())(request);
  assertEquals([await countAlive(clones), await request.text()], [1, "30 €"]);
});

test("a request whose body has been read is rejected, because it can't be compared", async () => {
  const request = post("k");
  await request.text();
  const handle = wrap(memory(), neverCalled);
  await assertRejects(() => handle(request), TypeError, "has been read");
});

test("the event of a framework gets an error that asks for a Request", async () => {
  const request = post("k");
  const { method, headers } = request;
  const caller = (it: Request) => it.headers.get("X-User") ?? "ann";
  const handle = idempotent(memory(), neverCalled, { caller });
  for (const event of [{ request }, { method, headers }]) {
    await assertRejects(() => handle(wrong(event)), TypeError, "be a Request");
  }
});

test("a test double needs no clone() if `caller` returns false", async () => {
  const { method, headers } = post("k");
  const response = new Response();
  const handle = idempotent(memory(), () => response, { caller: () => false });
  assertEquals(await handle(wrong({ method, headers })), response);
});

test("a handler that returns no response gets an error that asks for one", async () => {
  for (const result of [undefined, { status: 201 }, new Blob([]).stream()]) {
    const handle = wrap(memory(), () => wrong(result));
    await assertRejects(
      () => handle(post("k")),
      TypeError,
      "must return a Response",
    );
  }
});

for (
  const [version, App] of Object.entries({
    4: Hono4 as unknown as typeof Hono,
    5: Hono,
  })
) {
  test(`it works around an application of Hono ${version}, and as its middleware`, async () => {
    const locks = memory();
    const middleware = new App().use((c, next) =>
      wrap(locks, () => next().then(() => c.res))(c.req.raw)
    );
    const plain = new App();
    for (const app of [middleware, plain]) {
      let runs = 0;
      app.onError((_, c) => c.text("down", 500)).post("/pay", async (c) => {
        if (++runs === 1) throw new Error("The database is down");
        return c.text(await c.req.text(), 201);
      });
    }
    for (const handle of [middleware.fetch, wrap(memory(), plain.fetch)]) {
      assertEquals(await send(handle, post("k"), post("k"), post("k")), [
        "500 down",
        "201 30 €",
        "201 30 € again",
      ]);
    }
  });
}

test("a response that an earlier version stored is replayed", async () => {
  const form = {
    headers: { "Content-Type": "multipart/form-data; boundary=x" },
    body: "--x\r\né\r\n--x--",
  };
  const requests = {
    "dbed5aaa36b6caf264aed24d43c4cda91e4b882edb3c4ef805a5c45810c70166": post(
      "k",
    ),
    "eec2cfb61021f927b5c9943486d1f201bb3a91f6ac53c3cdd81e5bde349267e7": post(
      "k",
      form,
      "/pay?a=1",
    ),
  };
  for (const [fingerprint, request] of Object.entries(requests)) {
    const on = memory();
    await once(on, lockOf("k"), () => ({
      fingerprint,
      status: 201,
      headers: [["content-type", "text/plain"]],
      base64: "cGFpZA==",
    }), { keep: 60 });
    assertEquals(await send(wrap(on, neverCalled), request), [
      "201 paid again",
    ]);
  }
});

test("a quorum, or a missing client or handler, is rejected before the first request", () => {
  const quorum = redlock([memory(), memory(), memory()]);
  assertThrows(() => wrap(quorum, counter()), TypeError, "quorum");
  assertThrows(() => wrap(wrong(undefined), counter()), TypeError);
  assertThrows(
    () => wrap(memory(), wrong(undefined)),
    TypeError,
    "handler must",
  );
});

test("invalid options are rejected before the first request", () => {
  const invalid = [
    ...[{ caller: undefined }, { caller: "ann" }, { required: "no" }],
    ...[
      { keep: "1d" },
      { keep: -1 },
      { waitMs: -1 },
      { ttl: 0 },
      { ttl: 3_600 },
    ],
    ...[{ keepMs: "1d" }, { keepMs: -1 }, { keepMs: 1, keep: () => 1 }],
    ...[{ ttlMs: 0 }, { ttlMs: 3_600_000 }, { ttlMs: 1_000, ttl: 1 }],
    ...[{ maxBytes: "1mb" }, { onError: true }, { waitUntil: {} }, { wait: 1 }],
  ];
  for (const options of invalid) {
    const [name] = Object.keys(options);
    assertThrows(() => wrap(memory(), counter(), wrong(options)), Error, name);
  }
});
