/** An object with four methods is not taken for a test double because its server fails. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import { acquireLock, LockBackendError, redlock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test } from "../support/test.ts";
import { until } from "../support/until.ts";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

type Words = (string | number)[];

function fourMethods(send: (words: Words) => Promise<unknown>) {
  const method = (name: string) => (...args: Words) => send([name, ...args]);
  const [set, get, del, run] = ["SET", "GET", "DEL", "EVAL"].map(method);
  return { set, get, del, eval: run };
}

const isProbe = ([, lua]: Words) => lua === "return {KEYS[1], ARGV[1]}";

test("it needs no right to other keys than those of its lock", async () => {
  await using server = await startRedis();
  await server.command(
    "ACL",
    "SETUSER",
    "default",
    "resetkeys",
    "~lock:k",
    "~{lock:k}:*",
  );
  for (const options of [{}, { permits: 2 }, { waitMs: 20_000 }]) {
    const on = fourMethods((words) => server.command(...words));
    assert(await (await acquireLock(on, "lock:k", options)).release());
  }
});

const failures = {
  fails: () => Promise.reject(new Error("Anything")),
  "has no answer": () => new Promise(() => {}),
};
for (const [what, fail] of Object.entries(failures)) {
  test(`a late copy shortens no lease if the first probe ${what}`, async () => {
    const sent: Words[] = [];
    let probes = 0;
    const on = fourMethods((words) => {
      sent.push(words);
      return isProbe(words) && probes++ === 0
        ? fail()
        : server.command(...words);
    });
    await using lock = await acquireLock(on, what, { ttl: 600 });
    sent.length = 0;
    await lock.extend(30);
    const copies = sent.splice(0);
    await lock.extend(900);
    for (const words of copies) await server.command(...words);
    assert(Number(await server.command("PTTL", what)) > 600_000);
  });
}

test("no lease is shortened while each probe times out", async () => {
  const on = fourMethods((words) =>
    isProbe(words)
      ? Promise.reject(new Error("Command timed out"))
      : server.command(...words)
  );
  await using lock = await acquireLock(on, "unknown", { ttl: 600 });
  await assertRejects(() => lock.extend(30), LockBackendError);
  assert(Number(await server.command("PTTL", "unknown")) > 30_000);
});

test("a waiter that repeats its attempt sends no clean-up that could hit its grant", async () => {
  await server.command("SET", "polled", "theirs");
  let attempts = 0;
  const late: Words[] = [];
  const on = fourMethods(async (words) => {
    if (isProbe(words)) throw new Error("Command timed out");
    if (words[1] === "polled" && words[0] === "SET" && ++attempts === 2) {
      await server.command("DEL", "polled");
      throw new Error("Command timed out");
    }
    if (words[0] === "EVAL" && attempts === 2) late.push(words);
    return await server.command(...words);
  });
  const lock = await acquireLock(on, "polled", { ttl: 600, waitMs: 60_000 });
  for (const words of late) await server.command(...words);
  assertEquals(await server.command("GET", "polled"), lock.owner);
});

test("what a waiter that gives up may have been granted is released for the next", async () => {
  await server.command("SET", "left", "theirs");
  const abort = new AbortController();
  let attempts = 0;
  const on = fourMethods(async (words) => {
    if (isProbe(words)) throw new Error("Command timed out");
    if (words[1] === "left" && words[0] === "SET" && ++attempts === 2) {
      await server.command("SET", "left", words[2]);
      abort.abort();
      return await new Promise(() => {});
    }
    return await server.command(...words);
  });
  const waitMs = 20_000;
  // With another lease, it needs a request of its own.
  const next = { waitMs, ttl: 90, signal: new AbortController().signal };
  acquireLock(on, "left", { waitMs, signal: abort.signal }).catch(() => {});
  assert(await (await acquireLock(on, "left", next)).release());
});

test("a waiter joins the queue although the first probe has failed, and leaves it", async () => {
  await server.command("SET", "queued", "theirs");
  let probes = 0;
  const on = fourMethods((words) =>
    isProbe(words) && probes++ === 0
      ? failures.fails()
      : server.command(...words)
  );
  const abort = new AbortController();
  acquireLock(on, "queued", { waitMs: 60_000, signal: abort.signal }).catch(
    () => {},
  );
  const waiting = () => server.command("ZCARD", "{queued}:line");
  await until("it is in the queue", waiting).finally(() => abort.abort());
  await server.command("PERSIST", "{queued}:line");
  await until("it has left", async () => !await waiting());
});

test("the probe deletes no lock of a double that takes any script for a release", async () => {
  await server.command("SET", "kept", "theirs");
  const on = fourMethods((words) =>
    server.command(...words[0] === "EVAL" ? ["DEL", words[3]] : words)
  );
  await assertRejects(
    () => acquireLock(on, "kept", { permits: 2 }),
    LockBackendError,
    "runs no scripts",
  );
  assertEquals(await server.command("GET", "kept"), "theirs");
});

test("without a right to the queue, it waits by attempts and can shorten a lease", async () => {
  await using server = await startRedis();
  await server.command("ACL", "SETUSER", "default", "resetkeys", "~lock:*");
  await server.command("SET", "lock:k", "theirs");
  const on = fourMethods(async (words) => {
    const reply = await server.command(...words);
    if (reply === "theirs") await server.command("DEL", "lock:k");
    return reply;
  });
  await using lock = await acquireLock(on, "lock:k", {
    ttl: 600,
    waitMs: 20_000,
  });
  await lock.extend(30);
  assert(Number(await server.command("PTTL", "lock:k")) < 31_000);
});

test("a key in the error of a double is not read as its cause", async () => {
  const on = fourMethods((words) =>
    isProbe(words)
      ? Promise.reject(new Error(`Unknown script for ${words[3]}`))
      : server.command(...words)
  );
  await assertRejects(
    () => acquireLock(on, "fetch-prices", { permits: 2 }),
    LockBackendError,
    "runs no scripts",
  );
});

test("as the first server of a quorum, it has the queue", async () => {
  const first = fourMethods((words) => server.command(...words));
  const on = redlock([first, memory(), memory()], { serverTimeoutMs: 9_000 });
  const lock = await acquireLock(on, "voted", { waitMs: 20_000 });
  const turns = await server.command("EXISTS", "voted:turn");
  await until("it has voted", () => server.command("EXISTS", "voted"));
  await lock.release();
  assertEquals(turns, 1);
});

test("a quorum does not probe a server at each call that has failed", async () => {
  let probes = 0;
  const first = fourMethods((words) => {
    if (!isProbe(words)) return server.command(...words);
    probes++;
    return Promise.reject(new Error("Command timed out"));
  });
  const on = redlock([first, memory(), memory()], { serverTimeoutMs: 9_000 });
  for (const key of ["probed:1", "probed:2"]) {
    await using _ = await acquireLock(on, key, { waitMs: 20_000 });
    await until("it has voted", () => server.command("EXISTS", key));
  }
  assertEquals(probes, 1);
});
