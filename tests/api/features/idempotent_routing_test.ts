/** A request runs once, even if it is dispatched again or follows a redirect. */
import { assert, assertEquals, assertMatch } from "@std/assert";
import { Hono, type MiddlewareHandler } from "hono";

import { forgetResult, LockBackendError } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { useBackends } from "../../support/backends.ts";
import { neverCalled } from "../../support/errors.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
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
import { assertPending } from "../../support/pending.ts";
import { test } from "../../support/test.ts";

const { onEachBackend } = useBackends();

const RUNS_ONCE = ["200 run 1", "200 run 1 again"];
const IN_PROGRESS = "409 IDEMPOTENCY_IN_PROGRESS";
const KEY_REUSED = "422 IDEMPOTENCY_KEY_REUSED";
const QUIET = { onError() {} };

test("a second wrapper responds with 409 without waiting, and reports the cause", async () => {
  const on = memory();
  const errors: unknown[] = [];
  const options = {
    waitMs: Infinity,
    onError: (error: unknown) => errors.push(error),
  };
  const route = wrap(on, wrap(on, neverCalled, options), options);
  assertEquals(await twice(route), [IN_PROGRESS, IN_PROGRESS]);
  assertEquals(errors.length, 2);
  assertMatch(String(errors[0]), /same Request.*two wrappers/);
});

test("a retry that sends the same Request object to the same handler waits for its response", async () => {
  const { handler, started, finish } = slow();
  const errors: unknown[] = [];
  const handle = wrap(memory(), handler, {
    waitMs: Infinity,
    onError: (error) => errors.push(error),
  });
  const request = post("k");
  const first = summary(handle(request));
  await started;
  const retry = summary(handle(request));
  await assertPending(retry);
  finish();
  assertEquals([await first, await retry], ["200 paid", "200 paid again"]);
  assertEquals(errors, []);
});

/** Returns a middleware for Hono that creates a wrapper for each request. */
function protectOn(on = memory()): MiddlewareHandler {
  return (c, next) =>
    wrap(on, () => next().then(() => c.res), QUIET)(c.req.raw);
}

test("a Request object that is dispatched again during its run gets 409 from a middleware", async () => {
  const { handler, started, finish } = slow();
  let runs = 0;
  const app = new Hono().use(protectOn())
    .post("/pay", () => ++runs === 1 ? handler() : new Response("paid twice"));
  const request = post("k");
  const first = app.fetch(request);
  await started;
  const during = await send(app.fetch, request);
  finish();
  await first;
  assertEquals(during, [IN_PROGRESS]);
});

test("an inner wrapper with another caller or server stores its response as usual", async () => {
  const [shared, own] = [memory(), memory()];
  const inners = {
    caller: wrap(shared, counter(), { caller: () => "shop" }),
    server: wrap(own, counter()),
  };
  for (const [key, inner] of Object.entries(inners)) {
    const nested = await summary(wrap(shared, inner)(post(key)));
    assertEquals([nested, await summary(inner(post(key)))], RUNS_ONCE);
  }
});

test("a retry with the same Request object gets 409", async () => {
  const on = memory();
  const request = post("k");
  const { handler, started, finish } = slow();
  let runs = 0;
  const pay = () => ++runs === 1 ? handler() : new Response("paid twice");
  const first = wrap(on, pay)(request);
  const slowCaller = () => started.then(() => "ann");
  const simultaneous = await summary(
    wrap(on, counter(), { ...QUIET, caller: slowCaller })(request),
  );
  const during = await summary(wrap(on, pay)(request));
  finish();
  await first;
  const afterwards = await summary(wrap(on, counter())(request));
  assertEquals(
    [simultaneous, during, afterwards],
    [IN_PROGRESS, IN_PROGRESS, "200 paid again"],
  );
});

/** Returns a handler that counts its runs, and redirects each URL that ends in a key of `routes`. */
function redirecting(status: number, routes: Record<string, string>): Handler {
  let runs = 0;
  return ({ url }) => {
    const from = Object.keys(routes).find((end) => url.endsWith(end));
    const init = from === undefined
      ? {}
      : { status, headers: { Location: routes[from] } };
    return new Response(`run ${++runs}`, init);
  };
}

for (const status of [301, 307, 308]) {
  onEachBackend(
    `a client can follow ${status}, and each address runs once`,
    async (here, there, key) => {
      const handler = redirecting(status, {
        "/old": "/pay/",
        "/pay/": "https://localhost/pay",
      });
      const requests = () =>
        ["/old", "/pay/", "/pay"].map((path) => post(key, {}, path));
      const first = await send(wrap(here, handler), ...requests());
      assertEquals(first, [`${status} run 1`, `${status} run 2`, "200 run 3"]);
      assertEquals(
        await send(wrap(there, neverCalled), ...requests()),
        first.map((text) => `${text} again`),
      );
    },
  );
}

test("a client can follow 20 redirects, as fetch() does", async () => {
  const paths = Array.from({ length: 21 }, (_, at) => `/${at}`);
  const routes = Object.fromEntries(
    paths.slice(1).map((to, at) => [paths[at], to]),
  );
  const handle = wrap(memory(), redirecting(307, routes));
  const requests = paths.map((path) => post("k", {}, path));
  assertEquals((await send(handle, ...requests)).at(-1), "200 run 21");
});

test("a client can follow a redirect that changes only the host", async () => {
  const handle = wrap(
    memory(),
    redirecting(308, { "localhost/pay": "http://localhost:81/pay" }),
  );
  const requests = ["/pay", ":81/pay", "/pay", ":81/pay"].map((end) =>
    post("k", {}, end)
  );
  assertEquals(await send(handle, ...requests), [
    "308 run 1",
    "200 run 2",
    "308 run 1 again",
    "200 run 2 again",
  ]);
});

test("a redirect doesn't free its key for other requests", async () => {
  const handle = wrap(memory(), redirecting(307, { "/pay": "/receipt" }));
  const misuse = () =>
    send(handle, post("k", { body: "31 €" }), post("k", {}, "/refund"));
  await handle(post("k"));
  assertEquals(await misuse(), [KEY_REUSED, KEY_REUSED]);
  const followers = [{}, { body: "31 €" }].map((init) =>
    post("k", init, "/receipt")
  );
  assertEquals(await send(handle, ...followers), ["200 run 2", KEY_REUSED]);
  assertEquals(await misuse(), [KEY_REUSED, KEY_REUSED]);
  assertEquals(await send(handle, post("k:redirect:1", {}, "/receipt")), [
    "200 run 3",
  ]);
});

test("the Location of any other status doesn't let the key be used there", async () => {
  for (const status of [201, 302, 303]) {
    const handle = wrap(memory(), redirecting(status, { "/pay": "/receipt" }));
    await handle(post("k"));
    assertEquals(await send(handle, post("k", {}, "/receipt")), [KEY_REUSED]);
  }
});

test("a redirect to its own address, or to an invalid one, is replayed", async () => {
  for (
    const location of [
      "/pay",
      "pay",
      "",
      "#done",
      "https://localhost/pay",
      "http://",
    ]
  ) {
    const handle = wrap(memory(), redirecting(307, { "/pay": location }));
    assertEquals(
      await twice(handle),
      ["307 run 1", "307 run 1 again"],
      location,
    );
  }
});

test("a relative Location starts from the address that sent it, on whichever host", async () => {
  const handle = wrap(memory(), redirecting(307, { "/a/old": "v2/pay" }));
  const requests = ["/a/old", "/b/v2/pay", ":81/a/v2/pay"].map((end) =>
    post("k", {}, end)
  );
  assertEquals(await send(handle, ...requests), [
    "307 run 1",
    KEY_REUSED,
    "200 run 2",
  ]);
});

test("a response behind redirects is replayed for its whole keep, even if theirs is shorter", async () => {
  const clock = new FakeClock();
  const handler = redirecting(308, { "/old": "/pay/", "/pay/": "/pay" });
  const keep = ({ ok }: Response) => ok ? 3_600 : 60;
  const handle = wrap(memory({ clock }), handler, { keep });
  await send(handle, post("k", {}, "/old"), post("k", {}, "/pay/"));
  await clock.advance(50_000);
  assertEquals(await send(handle, post("k")), ["200 run 3"]);
  await clock.advance(3_599_000);
  assertEquals(await send(handle, post("k")), ["200 run 3 again"]);
  await clock.advance(2_000);
  assertEquals(await send(handle, post("k")), ["200 run 4"]);
});

test("a redirect is replayed for its whole keep, even if that of the response behind it is shorter", async () => {
  const clock = new FakeClock();
  const handler = redirecting(308, { "/old": "/pay" });
  const keep = ({ ok }: Response) => ok ? 60 : 3_600;
  const handle = wrap(memory({ clock }), handler, { keep });
  await send(handle, post("k", {}, "/old"), post("k"));
  await clock.advance(3_599_000);
  assertEquals(await send(handle, post("k", {}, "/old")), ["308 run 1 again"]);
});

onEachBackend(
  "a response is found although its redirect ended while the handler ran",
  async (here, there, key) => {
    await wrap(here, redirecting(308, { "/old": "/pay" }))(
      post(key, {}, "/old"),
    );
    const pay = async () => {
      assert(await forgetResult(here, lockOf(key)));
      return new Response("paid");
    };
    await wrap(here, pay, { keep: Infinity })(post(key));
    assertEquals(await send(wrap(there, neverCalled), post(key)), [
      "200 paid again",
    ]);
  },
);

/** Stores two redirects that lead to /pay, for a minute. `handle` keeps other responses for an hour. */
async function afterRedirects() {
  const clock = new FakeClock();
  const on = memory({ clock });
  const errors: unknown[] = [];
  const handler = redirecting(308, { "/old": "/pay/", "/pay/": "/pay" });
  const handle = wrap(on, handler, {
    keep: ({ ok }) => ok ? 3_600 : 60,
    onError: (error) => errors.push(error),
  });
  await send(handle, post("k", {}, "/old"), post("k", {}, "/pay/"));
  return { clock, on, results: on.results!, handle, errors };
}

const DENIED = new LockBackendError("k", "denied", undefined, "NOPERM");

test("redirects are prolonged before the client gets its response, even if the writes are slow", async () => {
  const { clock, results, handle } = await afterRedirects();
  const { write } = results;
  results.write = (hold, result) => settle().then(() => write(hold, result));
  assertEquals(await send(handle, post("k")), ["200 run 3"]);
  // A serverless platform may freeze the process as soon as it has responded.
  clock.stall(600_000);
  assertEquals(await send(handle, post("k")), ["200 run 3 again"]);
});

test("if a redirect can't be prolonged, `onError` gets the error and the client its response", async () => {
  const { results, handle, errors } = await afterRedirects();
  const { write } = results;
  results.write = (hold, result) =>
    hold.key === lockOf("k") ? Promise.reject(DENIED) : write(hold, result);
  assertEquals(await send(handle, post("k")), ["200 run 3"]);
  assertEquals(errors, [DENIED]);
});

test("an expired redirect doesn't overwrite the response that has replaced it", async () => {
  const { clock, on } = await afterRedirects();
  const { handler, started, finish } = slow();
  const paying = wrap(on, handler)(post("k"));
  await started;
  await clock.advance(61_000);
  const refund = wrap(on, counter(), { keep: 60 });
  const sendRefund = () => summary(refund(post("k", {}, "/refund")));
  const first = await sendRefund();
  finish();
  await paying;
  assertEquals([first, await sendRefund()], RUNS_ONCE);
});

test("the client gets 503 if the lock server fails during the search behind a redirect", async () => {
  const { results, handle, errors } = await afterRedirects();
  const { read } = results;
  results.read = (key) =>
    key === lockOf("k") ? read(key) : Promise.reject(DENIED);
  assertEquals(await send(handle, post("k", {}, "/other")), [
    "503 IDEMPOTENCY_UNAVAILABLE",
  ]);
  assertEquals(errors, [DENIED]);
});
