/**
 * What is particular to @upstash/redis: it parses replies as JSON, resends
 * commands without saying so, and sends requests that can overtake each other.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";
import { Redis as UpstashRedis } from "@upstash/redis";

import {
  acquireLock,
  DistributedLock,
  forceRelease,
  inspectLock,
  listLocks,
  LockBackendError,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import { startRedis } from "../../support/redis/server.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import {
  startUpstash,
  type UpstashServer,
} from "../../support/redis/upstash_server.ts";

let rest: UpstashServer;
const server = useRedis({
  async setUp() {
    rest = await startUpstash(server.url);
  },
  tearDown: () => rest.stop(),
});

function upstash(settings: object = {}): UpstashRedis {
  const { url, token } = rest;
  return new UpstashRedis({ url, token, enableTelemetry: false, ...settings });
}

/** Strings that a JSON parser would change, and two that it rejects. */
const AWKWARD = ["12345", "1e5", "007", "true", "null", '"x"', '{"a":1}', ""];

for (
  const [how, settings] of [
    ["with default settings", {}],
    ["without automaticDeserialization", { automaticDeserialization: false }],
    ["without base64", { responseEncoding: false }],
    ["without auto-pipelining", { enableAutoPipelining: false }],
  ] as const
) {
  test(`upstash ${how}: owners and keys that look like JSON stay text`, async () => {
    const on = upstash(settings);
    for (const text of AWKWARD.filter((text) => text !== "")) {
      const lock = new DistributedLock(on, text, text, 10);
      assertEquals(await lock.acquire(), true);
      assertEquals(await server.command("GET", text), text);
      const again = new DistributedLock(on, text, text, 10);
      assertEquals(await again.acquire(), false);
      assertEquals((await inspectLock(on, text)).held, true);
      await lock.extend(20);
      assertEquals(await lock.release(), true);
      assertEquals(await again.release(), false);
    }
    for (const value of AWKWARD) {
      await server.command("SET", "theirs", value, "EX", 60);
      assertEquals((await inspectLock(on, "theirs")).held, true, value);
      // An extension records here when the lock was acquired.
      await server.command("HSET", "{theirs}:since", value, 1);
      const info = await inspectLock(on, "theirs");
      assert(info.held && info.heldMs !== undefined, value);
      assertEquals(await forceRelease(on, "theirs"), true);
      assertEquals(await server.command("EXISTS", "theirs"), 0, value);
    }
    const locks = await acquireLock(on, ["1", "2", "true"], { fencing: true });
    assert(Number.isSafeInteger(locks.fencingToken));
    const found: string[] = [];
    for await (const { key } of listLocks(on, "*")) found.push(key);
    assertEquals(found.sort(), ["1", "2", "true"]);
    assertEquals(await locks.release(), true);
    await server.command("FLUSHALL");
  });
}

test("the program's own pipelines can run concurrently with a lock's commands", async () => {
  const on = upstash();
  const [lock, ...replies] = await Promise.all([
    acquireLock(on, "beside"),
    on.set("a", 1),
    on.incr("a"),
    on.multi().set("b", "x").get("b").exec(),
  ]);
  assertEquals(replies, ["OK", 2, ["OK", "x"]]);
  assertEquals(await lock.release(), true);
  await server.command("FLUSHALL");
});

test("an error contains the server's reply, but not the owner", async () => {
  const on = upstash();
  await server.command("LPUSH", "a list", "x");
  const owner = "an owner";
  const error = await assertRejects(
    () => new DistributedLock(on, "a list", owner, 10).acquire(),
    LockBackendError,
  );
  assertEquals(error.reply, "WRONGTYPE");
  const { cause } = error;
  assertInstanceOf(cause, Error);
  assertEquals(cause.name, "UpstashError");
  assertFalse(`${cause.stack} ${cause.message}`.includes(owner));
  await server.command("FLUSHALL");

  const wrong = upstash({ token: "another" });
  const refused = await assertRejects(
    () => acquireLock(wrong, "k"),
    LockBackendError,
  );
  assertEquals(refused.reply, "WRONGPASS");
});

/** Imitates an older version of the client by replacing its `exec`. */
function withExec(
  exec: (client: UpstashRedis) => unknown,
  settings?: object,
): UpstashRedis {
  return new Proxy(upstash(settings), {
    get: (it, name) => name === "exec" ? exec(it) : Reflect.get(it, name),
  });
}

const olderVersions = {
  "before 1.35.2, where `exec` runs a pipeline": () =>
    withExec((client) => () => client.pipeline().exec()),
  "before 1.34.4, without `exec`": () => withExec(() => undefined),
};

for (const [version, create] of Object.entries(olderVersions)) {
  test(`upstash ${version}: locks work as with the latest version`, async () => {
    const on = create();
    const key = "12345";
    const lock = await acquireLock(on, key, { ttl: 60.5 });
    assertEquals(await server.command("GET", key), lock.owner);
    assert(Number(await server.command("PTTL", key)) <= 60_500);
    assertEquals(await acquireLock(on, key, { throwOnFail: false }), null);
    await lock.extend(120);
    for await (const other of listLocks(on, "*")) assertEquals(other.key, key);
    const next = acquireLock(on, key, { waitMs: 10_000, fencing: true });
    assertEquals(await lock.release(), true);
    const granted = await next;
    assert(granted.fencingToken! > 0);
    assertEquals(await granted.release(), true);
    const several = await acquireLock(on, ["a", "b"]);
    assertEquals(await several.release(), true);

    await server.command("HSET", key, "no", "lock");
    const error = await assertRejects(
      () => acquireLock(on, key),
      LockBackendError,
    );
    assertEquals(error.reply, "WRONGTYPE");
    await server.command("ACL", "SETUSER", "default", "-set");
    try {
      const error = await assertRejects(
        () => acquireLock(on, "another"),
        LockBackendError,
      );
      assertEquals(error.reply, "NOPERM");
      assertFalse(/[0-9a-f]{32}/.test(String(error.cause)));
    } finally {
      await server.command("ACL", "SETUSER", "default", "+set");
    }
    await server.command("FLUSHALL");
    await timersEnd();
  });
}

test("every call fails once the client's signal has aborted", async () => {
  // After an abort, the client makes up a reply: nothing, or the reason if that is a string.
  for (const reason of [undefined, "OK", "1"]) {
    for (
      const [isOld, responseEncoding] of [
        [false, "base64"],
        [false, false],
        [true, "base64"],
      ]
    ) {
      const end = new AbortController();
      const settings = { signal: end.signal, responseEncoding };
      const on = isOld
        ? withExec(() => undefined, settings)
        : upstash(settings);
      const lock = await acquireLock(on, "aborted", { ttl: 20 });
      end.abort(reason);
      const operations = [
        () => lock.extend(),
        () => lock.release(),
        () => acquireLock(on, "another"),
        () => acquireLock(on, "another", { throwOnFail: false }),
        () => acquireLock(on, "another", { waitMs: Infinity }),
        () => acquireLock(on, "another", { fencing: true }),
        () => inspectLock(on, "aborted"),
      ];
      for (const operation of operations) {
        const error = await assertRejects(operation, LockBackendError);
        assert(/\(AbortError\)/.test(error.message), error.message);
      }
      assertEquals(lock.signal.aborted, false);
      await server.command("FLUSHALL");
    }
  }
  await timersEnd();
});

test("a release whose reply is lost is not reported as a loss", async () => {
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
  const events: string[] = [];
  const onEvent = ({ type }: { type: string }) => void events.push(type);
  const client = new UpstashRedis({ url: http.url, token: http.token });
  const on = redis(client, { onEvent });
  try {
    await withLock(on, "k", () => {});
    const work = withLock(on, "k", ({ owner }) => {
      lost = owner;
      return "done";
    });
    assertEquals(await work, "done");
    assertEquals(lost, undefined);
    assertEquals(events.filter((type) => type === "lost"), []);
    // A lock that was really deleted is still reported as lost.
    const lock = await acquireLock(on, "k");
    await server.command("DEL", "k");
    assertEquals(await lock.release(), false);
    assertEquals(events.slice(-2), ["acquired", "lost"]);
    const before = requests;
    await new Promise((resolve) => setTimeout(resolve, 1_200));
    assertEquals(requests - before, 0);
  } finally {
    globalThis.fetch = fetch;
  }
});

/** Starts an Upstash server, and lets a test intercept the next request that contains a text. */
async function startTampering() {
  const closing = new AsyncDisposableStack();
  const server = closing.use(await startRedis());
  const { url, token } = closing.use(await startUpstash(server.url));
  const { fetch } = globalThis;
  const closed = new AbortController();
  type Interceptor = (send: () => Promise<Response>) => Promise<Response>;
  let next: { text: string; interceptor: Interceptor } | undefined;
  globalThis.fetch = (url, init) => {
    const send = () => fetch(url, init);
    if (!next || !String(init?.body).includes(next.text)) return send();
    const { interceptor } = next;
    next = undefined;
    return interceptor(send);
  };
  return {
    server,
    open: () => new UpstashRedis({ url, token, signal: closed.signal }),
    /** Resolves when the request has been intercepted. */
    divert: (text: string, interceptor: Interceptor) =>
      new Promise<void>((done) => {
        next = { text, interceptor: (send) => (done(), interceptor(send)) };
      }),
    async [Symbol.asyncDispose]() {
      closed.abort();
      globalThis.fetch = fetch;
      await timersEnd();
      await closing[Symbol.asyncDispose]();
    },
  };
}

/** Returns a promise, and the function that resolves it. */
function gate(): [Promise<void>, () => void] {
  let open = () => {};
  return [new Promise<void>((done) => open = done), () => open()];
}

test("a delayed poll does not leave the key locked after a Lock with a custom uuid is released", async () => {
  await using http = await startTampering();
  const holder = await acquireLock(http.open(), "named");
  const retry = { attempts: Infinity };
  const redis = http.open();
  const lock = new Lock({ id: "named", redis, lease: 600_000, retry });
  const acquired = lock.acquire({ uuid: "mine" });
  await until(
    "the waiter is queued",
    () => http.server.command("EXISTS", "{named}:line"),
  );
  const [released, release] = gate();
  let delayedResponse!: Promise<Response>;
  await http.divert(
    "{named}:fence",
    (send) => delayedResponse = released.then(send),
  );
  await holder.release();
  assert(await acquired && await lock.release());
  release();
  await delayedResponse;
  await until(
    "the lock is free",
    async () => await http.server.command("EXISTS", "named") === 0,
  );
});

for (const fault of ["is overtaken", "is sent again"]) {
  test(`Debounce runs the last call although the request of the previous call ${fault}`, async () => {
    await using http = await startTampering();
    const ran: string[] = [];
    const open = () =>
      new Debounce({
        id: "save",
        redis: http.open(),
        wait: 500,
        callback: (text: string) => void ran.push(text),
      });
    const here = open();
    // Calls from two processes are ordered by when the server first sees them.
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
    await until(
      "the last call has joined the burst",
      async () => await lastOf() !== before,
    );
    join();
    await Promise.all([older, last]);
    assertEquals(ran.at(-1), "last");
  });
}

test("a call of Debounce that gets no reply does not delay the next", async () => {
  await using http = await startTampering();
  const ran: string[] = [];
  const save = new Debounce({
    id: "save",
    redis: http.open(),
    wait: 10,
    callback: (text: string) => void ran.push(text),
  });
  const [hasRun, run] = gate();
  const intercepted = http.divert("{save}:burst", (send) => hasRun.then(send));
  const older = save.call("older");
  await intercepted;
  await save.call("last");
  run();
  await older;
  assertEquals(ran, ["last"]);
});
