/**
 * Counts the commands that each client sends, because every command costs the
 * caller a round trip and adds load to a shared server.
 */
import { assert, assertEquals, assertFalse, assertMatch } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import { type ClientKind, clients } from "../../support/redis/clients.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis({ setUp: useEachScript });

/**
 * Before Redis 6.2.7, each script gets a guard for `min-replicas-to-write`. A process sends such a
 * script in full until it has computed its hash, so the first client would skip an EVALSHA.
 */
async function useEachScript(): Promise<void> {
  await using it = await clients[0].open(server.url);
  const lock = await acquireLock(it.client, "warm");
  for (let i = 0; i < 2; i++) {
    await acquireLock(it.client, "warm", { throwOnFail: false });
  }
  await lock.extend();
  await server.command("ZADD", "{warm}:line", 1, "5000 0 somebody");
  await lock.release();
}

/** An open client, and the commands that it sends. */
interface Watched {
  on: LockTarget;
  /** A key that nobody else uses. */
  key: string;
  /** Returns the commands sent since the last call, each as a list of words. */
  sent(): string[][];
  /** Like `sent()`, but returns only the names of the commands. */
  names(): string[];
}

let serial = 0;

/** Tests a client behind its own proxy, on a server that has cached no scripts. */
function sends(
  { name, open }: ClientKind,
  sentence: string,
  fn: (watched: Watched) => Promise<void>,
): void {
  test(`${name}: ${sentence}`, async () => {
    // A key that a failed test has left would make each later test wait for it.
    await server.command("FLUSHALL");
    await using proxy = await startProxy(server.port);
    await using it = await open(proxy.url);
    // With its first lock, a client also checks that it may run scripts.
    await withLock(it.client, "first", () => {});
    await server.command("SCRIPT", "FLUSH");
    // Skip the client's handshake and that first lock.
    let seen = proxy.requests.length;
    const sent = () => {
      const added = proxy.requests.slice(seen);
      seen = proxy.requests.length;
      return added.map(([name, ...rest]) => [name.toUpperCase(), ...rest]);
    };
    await fn({
      on: it.client,
      key: `commands:${++serial}`,
      sent,
      names: () => sent().map(([name]) => name),
    });
    // The key that records when a lock was acquired expires by itself.
    const isEmpty = async () => await server.command("DBSIZE") === 0;
    await until("no key is left behind", isEmpty);
  });
}

for (const kind of clients) {
  const bare = kind.name === "minimal";
  // These clients always send the full text of a script.
  const inFull = bare || kind.name.startsWith("deno-redis");
  const FIRST_TIME = inFull ? ["EVAL"] : ["EVALSHA", "EVAL"];
  const KNOWN = inFull ? ["EVAL"] : ["EVALSHA"];

  sends(kind, "a free lock costs one SET", async ({ on, key, sent }) => {
    const cases: [ttl: number | undefined, unit: string, amount: string][] = [
      [10, "EX", "10"],
      [undefined, "EX", "30"],
      [60.5, "PX", "60500"],
      [60.875, "PX", "60875"],
      // 16.1 * 1000 is 16100.000000000002.
      [16.1, "PX", "16100"],
      [1e12, "EX", "1000000000000"],
    ];
    for (const [ttl, unit, amount] of cases) {
      const lock = await acquireLock(on, key, { ttl });
      assertEquals(sent(), [["SET", key, lock.owner, unit, amount, "NX"]]);
      await lock.release();
      sent();
    }
  });

  sends(
    kind,
    "a release costs one script, whose text is sent only once",
    async ({ on, key, sent, names }) => {
      for (const expected of [FIRST_TIME, KNOWN, KNOWN]) {
        const lock = await acquireLock(on, key);
        sent();
        await lock.release();
        assertEquals(names(), expected);
      }
    },
  );

  sends(
    kind,
    "after SCRIPT FLUSH, the text of a script is sent again only once",
    async ({ on, key, sent, names }) => {
      await (await acquireLock(on, key)).release();
      for (const expected of [FIRST_TIME, KNOWN]) {
        const lock = await acquireLock(on, key);
        if (expected === FIRST_TIME) await server.command("SCRIPT", "FLUSH");
        sent();
        assertEquals(await lock.release(), true);
        assertEquals(names(), expected);
      }
    },
  );

  sends(
    kind,
    "a script gets its keys in KEYS, and its text contains no key, owner or ttl",
    async ({ on, key, sent }) => {
      const lock = await acquireLock(on, key, { label: "a label" });
      sent();
      await lock.extend(20);
      await lock.release();
      // Ignore the handshakes of a pool's connections, and the probe for a test double.
      const scripts = sent().filter((words) => words.includes(lock.owner));
      assert(scripts.length >= 2, `${scripts}`);
      for (const [name, script, ...rest] of scripts) {
        // A test double gets the queue's key as an argument, which it ignores.
        const keys = rest[0] === "2" ? [key, rest[2]] : [key];
        const others = [`{${key}}:line`, `{${key}}:since`];
        assert(keys.length === 1 || others.includes(keys[1]), keys[1]);
        const args = rest.slice(0, 1 + keys.length + 1);
        assertEquals(args, [String(keys.length), ...keys, lock.owner]);
        if (name === "EVALSHA") {
          assertMatch(script, /^[0-9a-f]{40}$/);
          continue;
        }
        for (const word of [key, lock.owner, "20"]) {
          assertFalse(script.includes(word), script);
        }
      }
    },
  );

  sends(
    kind,
    "only the first of several refusals costs one more command, and none changes anything",
    async ({ on, key, sent, names }) => {
      const lock = await acquireLock(on, key, { ttl: 10 });
      await server.command("PERSIST", key);
      const refusals = bare
        ? [["SET", "GET"], ["SET", "GET"]]
        : [["SET", ...FIRST_TIME], FIRST_TIME, ...Array(50).fill(KNOWN)];
      for (const expected of refusals) {
        sent();
        const options = { throwOnFail: false } as const;
        assertEquals(await acquireLock(on, key, options), null);
        assertEquals(names(), expected);
        assertEquals(await server.command("GET", key), lock.owner);
        assertEquals(await server.command("PTTL", key), -1);
      }
      await lock.release();
    },
  );

  sends(
    kind,
    "a free lock costs one SET again once the refusals have stopped",
    async ({ on, key, sent, names }) => {
      const options = { throwOnFail: false } as const;
      await withLock(on, key, () => acquireLock(on, key, options));
      for (let i = 0; i < 50; i++) await withLock(on, key, () => {});
      sent();
      await withLock(on, key, () => {});
      assertEquals(names(), ["SET", ...KNOWN]);
    },
  );

  sends(
    kind,
    "after a refusal, a release doesn't overtake the attempt before it",
    async ({ on, key }) => {
      // This also caches the script of the release.
      await withLock(
        on,
        key,
        () => acquireLock(on, key, { throwOnFail: false }),
      );
      const handle = () => new DistributedLock(on, key, "job-7", 60);
      const calls = [handle().acquire(), handle().release()];
      const results = await Promise.all(calls);
      assertEquals(await server.command("DEL", key), 0, "the key is locked");
      assertEquals(results, [true, true]);
    },
  );

  sends(
    kind,
    "an extension costs one script",
    async ({ on, key, sent, names }) => {
      const lock = await acquireLock(on, key);
      for (const expected of [FIRST_TIME, KNOWN]) {
        sent();
        await lock.extend();
        assertEquals(names(), expected);
      }
      await lock.release();
    },
  );

  sends(
    kind,
    "releasing a lock twice sends only one release",
    async ({ on, key, sent, names }) => {
      const lock = await acquireLock(on, key);
      sent();
      const both = await Promise.all([lock.release(), lock.release()]);
      assertEquals(both, [true, false]);
      assertEquals(names(), FIRST_TIME);
      assertEquals(await lock.release(), false);
      await lock[Symbol.asyncDispose]();
      assertEquals(sent(), []);
    },
  );

  sends(
    kind,
    "checking a handle sends no command",
    async ({ on, key, sent }) => {
      const lock = await acquireLock(on, key);
      sent();
      assert(lock.isAcquired() && lock.remainingMs > 0);
      assertFalse(lock.signal.aborted);
      lock.assertHeld();
      assert(await lock.acquire());
      assertEquals(sent(), []);
      await lock.release();
    },
  );

  sends(
    kind,
    "withLock() costs a SET and a script, whatever the callback does",
    async ({ on, key, sent, names }) => {
      await withLock(on, key, () => {});
      sent();
      await withLock(on, key, () => {});
      assertEquals(names(), ["SET", ...KNOWN]);
      await withLock(on, key, () => Promise.reject(new Error("fn")))
        .catch(() => {});
      assertEquals(names(), ["SET", ...KNOWN]);
      // If the callback releases the lock, withLock() sends no second release.
      await withLock(on, key, (lock) => lock.release());
      assertEquals(names(), ["SET", ...KNOWN]);
    },
  );

  sends(
    kind,
    "concurrent locks cost two commands each, and add no property to the client",
    async ({ on, key, sent, names }) => {
      await (await acquireLock(on, key)).release();
      const members = Reflect.ownKeys(on);
      sent();
      const locks = await Promise.all(
        Array.from({ length: 20 }, (_, i) => acquireLock(on, `${key}:${i}`)),
      );
      await Promise.all(locks.map((lock) => lock.release()));
      // Ignore the handshakes of the extra connections that a pool opens.
      const ours = names().filter((name) => /^(SET|EVAL)/.test(name)).sort();
      const expected = [KNOWN[0], "SET"]
        .flatMap((name) => Array.from({ length: 20 }, () => name));
      assertEquals(ours, expected);
      assertEquals(Reflect.ownKeys(on), members);
    },
  );

  sends(
    kind,
    "several keys are released with one script each, whatever their state",
    async ({ on, key, sent, names }) => {
      const keys = ["gone", "taken", "wanted", "well"]
        .map((name) => `${key}:${name}`);
      const [gone, taken, wanted, well] = keys;
      const warm = await acquireLock(on, keys);
      assert(await warm.release());
      const lock = await acquireLock(on, keys);
      await server.command("DEL", gone);
      await server.command("SET", taken, "another");
      // A waiter that polls, because it has no subscription.
      const member = "5000 0 somebody";
      await server.command("ZADD", `{${wanted}}:line`, 1, member);
      sent();
      assertEquals(await lock.release(), false);
      // One more script grants `wanted` to its waiter.
      if (!inFull) {
        assertEquals(names(), [...Array(4).fill("EVALSHA"), ...FIRST_TIME]);
      }
      assertEquals(await server.command("EXISTS", gone, well), 0);
      assertEquals(await server.command("GET", taken), "another");
      assertEquals(await server.command("GET", wanted), "somebody");
      await server.command("DEL", taken, wanted);
    },
  );
}
