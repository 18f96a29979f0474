/**
 * A server with fewer replicas than `min-replicas-to-write` refuses writes. Before 6.2.7, Redis
 * skips that check in scripts. To test such a server, put it first on `PATH`.
 */
import { assertEquals, assertRejects } from "@std/assert";

import { acquireLock, LockBackendError, withLock } from "@dreamer/utils/lock";
import { RedisBackend } from "../../../../src/backends/redis/backend.ts";
import type { RedisAdapter } from "../../../../src/backends/redis/clients/adapter.ts";
import { clients } from "../../../support/redis/clients.ts";
import { claimOf, direct } from "../../../support/redis/direct.ts";
import { useRedis } from "../../../support/servers.ts";
import { test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const server = useRedis();

const want = (replicas: number) =>
  server.command("CONFIG", "SET", "min-replicas-to-write", replicas);

for (const { name, open } of clients) {
  test(`${name}: no lock is granted while the server has too few replicas`, async () => {
    const key = `few:${name}`;
    await want(1);
    try {
      await using it = await open(server.url);
      const ways = [{}, { waitMs: 1_500 }, { fencing: true }];
      for (const options of name === "minimal" ? ways.slice(0, 2) : ways) {
        const error = await assertRejects(
          () => acquireLock(it.client, key, options),
          LockBackendError,
        );
        assertEquals(error.reply, "NOREPLICAS", JSON.stringify(options));
        assertEquals(await server.command("EXISTS", key), 0);
      }
      const waiting = withLock(it.client, key, () => 7, { waitMs: 10_000 });
      await want(0);
      assertEquals(await waiting, 7);
      // Wait until the waiter that gave up has been removed from the queue.
      await timersEnd();
    } finally {
      await want(0);
    }
  });
}

/** Imitates an old server by hiding the Redis version from scripts. */
function oldServer(sent: string[]): Partial<RedisAdapter> {
  return {
    setIfAbsent(key, value, unit, amount) {
      sent.push(`SET ${key}`);
      return server.command("SET", key, value, unit, amount, "NX");
    },
    eval(lua, keys, args) {
      sent.push("EVAL");
      const old = lua.replaceAll("redis.REDIS_VERSION_NUM", "nil");
      return server.command("EVAL", old, keys.length, ...keys, ...args);
    },
  };
}

test("an old server that requires no replicas gets each command immediately, and no extra one", async () => {
  const sent: string[] = [];
  const backend = direct(server, oldServer(sent));
  const claim = claimOf("at-once");
  await backend.tryAcquire(claim);
  const releasing = backend.release(claim);
  // The release can't be deferred: the caller may now close the client or lock the key again.
  assertEquals(sent, ["EVAL", "EVAL"]);
  assertEquals((await backend.tryAcquire(claimOf("at-once"))).granted, true);
  assertEquals(await releasing, "done");
  assertEquals(sent, ["EVAL", "EVAL", "SET at-once"]);
});

test("an old server runs scripts by their hash, even after SCRIPT FLUSH", async () => {
  const sent: string[] = [];
  const backend = direct(server, {
    ...oldServer(sent),
    evalSha(sha, keys, args) {
      sent.push("EVALSHA");
      return server.command("EVALSHA", sha, keys.length, ...keys, ...args);
    },
  });
  const claim = claimOf("by-hash");
  await backend.tryAcquire(claim);
  const renew = async () => {
    sent.length = 0;
    await backend.extend([claim]);
    return sent.join();
  };
  await until("the hash is known", async () => await renew() === "EVALSHA");
  await server.command("SCRIPT", "FLUSH");
  assertEquals([await renew(), await renew()], ["EVALSHA,EVAL", "EVALSHA"]);
  await want(1);
  try {
    assertEquals(await renew(), "EVALSHA,SET {by-hash}:check");
  } finally {
    await want(0);
  }
});

test("an old server that requires replicas is checked with a plain write before a script", async () => {
  const sent: string[] = [];
  const port = oldServer(sent);
  const backend = direct(server, port);
  // An unverified client uses scripts even for plain attempts.
  const unproven = direct(server, { ...port, unverified: { client: {} } });
  const { now } = performance;
  // Stop the clock, so that only the test decides when the next check is due.
  const startedAt = Math.ceil(performance.now());
  let passedMs = 0;
  performance.now = () => startedAt + passedMs;
  try {
    const first = { ...claimOf("k"), fencing: false };
    assertEquals((await backend.tryAcquire(first)).granted, true);
    assertEquals(sent.splice(0), ["EVAL"], "one round trip");
    await unproven.release(claimOf("k"));
    assertEquals((await unproven.tryAcquire(claimOf("k"))).granted, false);
    sent.length = 0;
    const operations = [
      () => backend.extend([first]).then(([reply]) => reply),
      () => unproven.tryAcquire(claimOf("k")).catch((error) => error),
      () =>
        backend.queue.enqueue([{ ...claimOf("k"), fencing: false }])
          .then(([reply]) => reply),
      () => backend.tryAcquireFenced(claimOf("k")).catch((error) => error),
    ];
    // The setting changes after the client's first lock.
    await want(1);
    for (const operation of operations.slice(0, 2)) {
      assertEquals((await operation()).reply, "NOREPLICAS");
      assertEquals(sent.splice(0), ["EVAL", "SET {k}:check"]);
    }
    for (const replicas of [0, 1]) {
      await want(replicas);
      for (const operation of operations) {
        passedMs += 1_000;
        const outcome = await operation();
        const isRefused = outcome instanceof LockBackendError;
        assertEquals(isRefused && outcome.reply, replicas > 0 && "NOREPLICAS");
        const script = replicas > 0 ? [] : ["EVAL"];
        assertEquals(sent.splice(0), ["SET {k}:check", ...script]);
      }
    }
    // The server counts its replicas once a second, so one check per second is enough.
    await want(0);
    await operations[0]();
    await operations[0]();
    assertEquals(sent, ["SET {k}:check", "EVAL", "EVAL"]);
  } finally {
    performance.now = now;
    await want(0);
  }
});

for (const first of ["rename", "shorten"] as const) {
  test(`an old server is also checked when a client's first call is ${first}()`, async () => {
    const [given, next] = [claimOf(first), claimOf(first)];
    await direct(server).tryAcquire(given);
    const sent: string[] = [];
    const backend = direct(server, oldServer(sent));
    if (first === "rename") await backend.rename(given, next.owner);
    else await backend.shorten(given);
    await want(1);
    try {
      await backend.extend([first === "rename" ? next : given], true);
      assertEquals(sent.at(-1), `SET {${first}}:check`);
    } finally {
      await want(0);
    }
  });
}

test("on an old server, locks still work after 200 backends have shared one client", async () => {
  const port = oldServer([]) as RedisAdapter;
  for (let i = 0; i < 200; i++) {
    const backend = new RedisBackend(port);
    const claim = claimOf("many backends");
    assertEquals((await backend.tryAcquire(claim)).granted, true);
    await backend.release(claim);
  }
});

for (const word of ["OOM", "NOPERM"]) {
  test(`an old server with too few replicas gets no renewal if the plain write fails with ${word}`, async () => {
    const old = oldServer([]);
    let renewals = 0;
    const backend = direct(server, {
      setIfAbsent: () => Promise.reject(new Error(`${word} refused`)),
      async eval(lua, keys, args) {
        if (args.length > 0 && !lua.includes("mayWantReplicas")) renewals++;
        return await old.eval!(lua, keys, args);
      },
    });
    const claim = claimOf(word);
    await backend.tryAcquire(claim);
    await want(1);
    try {
      const [error] = await backend.extend([claim]);
      assertEquals([Object(error).reply, renewals], ["NOREPLICAS", 0]);
    } finally {
      await want(0);
    }
    assertEquals(await backend.extend([claim]), ["done"]);
  });
}
