/**
 * A client over HTTP sends a command again when the answer was lost, and does not say so. The
 * second answer to a release is that the lock is gone: it was released, and not lost.
 */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "@upstash/redis";

import { acquireLock, redis, withLock } from "@dreamer/utils/lock";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import { Closing } from "../support/closing.ts";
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

/** Upstash's client, whose next request with a certain text takes another course. */
async function startTampering() {
  const closing = new Closing();
  const server = closing.use(await startRedis());
  const { url, token } = closing.use(await startUpstash(server.url));
  const { fetch } = globalThis;
  const closed = new AbortController();
  type Course = (send: () => Promise<Response>) => Promise<Response>;
  let next: { text: string; course: Course } | undefined;
  globalThis.fetch = (url, init) => {
    const send = () => fetch(url, init);
    if (!next || !String(init?.body).includes(next.text)) return send();
    const { course } = next;
    next = undefined;
    return course(send);
  };
  return {
    server,
    open: () => new Redis({ url, token, signal: closed.signal }),
    /** Resolves when the request has come. */
    divert: (text: string, course: Course) =>
      new Promise<void>((done) => {
        next = { text, course: (send) => (done(), course(send)) };
      }),
    async [Symbol.asyncDispose]() {
      closed.abort();
      globalThis.fetch = fetch;
      await timersEnd();
      await closing[Symbol.asyncDispose]();
    },
  };
}

/** A promise, and the function that resolves it. */
function gate(): [Promise<void>, () => void] {
  let open = () => {};
  return [new Promise<void>((done) => open = done), () => open()];
}

test("a lock by a uuid is not acquired for nobody by a slow question of its wait", async () => {
  await using http = await startTampering();
  const holder = await acquireLock(http.open(), "named");
  const retry = { attempts: Infinity };
  const redis = http.open();
  const lock = new Lock({ id: "named", redis, lease: 600_000, retry });
  const acquired = lock.acquire({ uuid: "mine" });
  await until("it waits", () => http.server.command("EXISTS", "{named}:line"));
  const [released, release] = gate();
  let answered!: Promise<Response>;
  await http.divert("{named}:fence", (send) => answered = released.then(send));
  await holder.release();
  assert(await acquired && await lock.release());
  release();
  await answered;
  await until(
    "it is free",
    async () => await http.server.command("EXISTS", "named") === 0,
  );
});

for (const fault of ["is overtaken", "is sent again"]) {
  test(`the last call of Debounce runs though the one before ${fault}`, async () => {
    await using http = await startTampering();
    const ran: string[] = [];
    const open = () =>
      new Debounce({
        ...{ id: "save", redis: http.open(), wait: 500 },
        callback: (text: string) => void ran.push(text),
      });
    const here = open();
    // The order of two processes is that in which the server has seen them first.
    const there = fault === "is overtaken" ? here : open();
    await here.call("first");
    const lastOf = () => http.server.command("HGET", "{save}:burst", "last");
    const [joined, join] = gate();
    const [seen, see] = gate();
    void http.divert("{save}:burst", async (send) => {
      if (fault === "is sent again") await (await send()).text();
      see();
      await joined;
      return await send();
    });
    const older = here.call("older");
    await seen;
    const before = await lastOf();
    const last = there.call("last");
    await until("it has joined", async () => await lastOf() !== before);
    join();
    await Promise.all([older, last]);
    assertEquals(ran.at(-1), "last");
  });
}

test("a call of Debounce without an answer does not hold up the next", async () => {
  await using http = await startTampering();
  const ran: string[] = [];
  const save = new Debounce({
    ...{ id: "save", redis: http.open(), wait: 10 },
    callback: (text: string) => void ran.push(text),
  });
  const [hasRun, run] = gate();
  const isUnderWay = http.divert("{save}:burst", (send) => hasRun.then(send));
  const older = save.call("older");
  await isUnderWay;
  await save.call("last");
  run();
  await older;
  assertEquals(ran, ["last"]);
});
