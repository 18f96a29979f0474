/** Behind shards, a `keyPrefix` separates a lock from its other keys. No work may depend on those. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  LockBackendError,
  type LockTarget,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { startHosted } from "../../../support/redis/hosted.ts";
import { REDIS_CLOUD } from "../../../support/redis/providers.ts";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const KEY = "lock:a";

/** The ways to pass a client. Behind a function, the library can't see its prefix. */
const WRAPPERS: Record<string, (client: Redis) => LockTarget> = {
  "a keyPrefix": (client) => client,
  "a hidden keyPrefix": (client) => ([name, ...args]: string[]) =>
    client.call(name, ...args),
};

/** The calls that need further keys. */
const CALLS: Record<
  string,
  (on: LockTarget, fn: () => void) => Promise<unknown>
> = {
  "once()": (on, fn) => once(on, KEY, fn, { keep: 60 }),
  "runIdempotent()": (on, fn) => {
    // The refusal is meant for a client, so only `onError` gets the cause.
    let cause: unknown;
    const onError = (error: unknown) => void (cause = error);
    return runIdempotent(on, fn, { caller: "ann", key: "7f3a", onError })
      .catch(() => Promise.reject(cause));
  },
  "fencing": (on, fn) => withLock(on, KEY, fn, { fencing: true }),
  "permits": (on, fn) => withLock(on, KEY, fn, { permits: 2 }),
};

async function levelOn(on: LockTarget): Promise<string | undefined> {
  const { findings } = await checkSetup(on);
  return findings.find(({ code }) => code === "redis-prefix")?.level;
}

for (const [name, wrap] of Object.entries(WRAPPERS)) {
  const open = ({ url }: RedisServer, keyPrefix = "shop:") => {
    const client = new Redis(url, { keyPrefix });
    return { on: wrap(client), [Symbol.dispose]: () => client.disconnect() };
  };

  test(
    `with ${name}, a free lock is acquired, extended and released`,
    async () => {
      await using server = await startHosted(REDIS_CLOUD);
      using it = open(server);
      for (const key of [KEY, [KEY, "lock:b"]]) {
        for (const waitMs of [0, 5_000]) {
          await withLock(it.on, key, async (lock) => {
            await lock.extend();
            assertEquals(await server.command("EXISTS", `shop:${KEY}`), 1);
          }, { waitMs });
          assertEquals(await server.command("KEYS", "*"), []);
        }
      }
    },
    { allowTimers: "a subscription outlives its last waiter by a second" },
  );

  test(`with ${name}, a cancelled attempt leaves no lock behind`, async () => {
    await using server = await startHosted(REDIS_CLOUD);
    using it = open(server);
    // These calls make the server cache the scripts.
    for (let i = 0; i < 2; i++) await withLock(it.on, KEY, () => {});
    const isLocked = () => server.command("EXISTS", `shop:${KEY}`);
    const cancel = new AbortController();
    const resume = server.proxy.keepBack("\r\n");
    const acquiring = acquireLock(it.on, KEY, {
      ttl: 600,
      signal: cancel.signal,
    });
    await until("the server has granted it", isLocked);
    cancel.abort();
    resume();
    await assertRejects(() => acquiring);
    await releaseAll(it.on, { force: true });
    assertEquals(await isLocked(), 0);
  });

  for (const [feature, call] of Object.entries(CALLS)) {
    test(`with ${name}, ${feature} fails before its function runs`, async () => {
      await using server = await startHosted(REDIS_CLOUD);
      using it = open(server);
      // A key with a hash tag works, which says nothing about the next key.
      await once(it.on, "lock:{tagged}", () => {}, { keep: 0 });
      await server.command("FLUSHALL");
      let runs = 0;
      for (let i = 0; i < 2; i++) {
        await assertRejects(
          () => call(it.on, () => void runs++),
          LockBackendError,
          "keyPrefix",
        );
      }
      assertEquals([runs, await server.command("KEYS", "*")], [0, []]);
    });
  }

  test(`with ${name}, waiting fails with an error that names it`, async () => {
    await using server = await startHosted(REDIS_CLOUD);
    using it = open(server);
    await server.command("SET", `shop:${KEY}`, "another holder", "PX", 60_000);
    await assertRejects(
      () => acquireLock(it.on, KEY, { waitMs: 20_000 }),
      LockBackendError,
      "keyPrefix",
    );
    await releaseAll(it.on, { force: true });
  }, { allowTimers: "a subscription outlives its last waiter by a second" });

  test(`with ${name} that has a hash tag, every call works`, async () => {
    await using server = await startHosted(REDIS_CLOUD);
    using it = open(server, "{shop}:");
    for (const [feature, call] of Object.entries(CALLS)) {
      let hasRun = false;
      await call(it.on, () => void (hasRun = true));
      assert(hasRun, feature);
    }
  });

  test(`checkSetup() warns about ${name} only where it separates keys`, async () => {
    await using sharded = await startHosted(REDIS_CLOUD);
    await using plain = await startRedis();
    const cases = [
      [sharded, "shop:", "warning"],
      [sharded, "{shop}:", "ok"],
      [sharded, "", undefined],
      [plain, "shop:", "ok"],
    ] as const;
    for (const [server, keyPrefix, level] of cases) {
      using it = open(server, keyPrefix);
      assertEquals(await levelOn(it.on), level, keyPrefix);
    }
  });
}

test(
  "without a prefix, only the write of a result names its lock",
  async () => {
    await using server = await startHosted(REDIS_CLOUD);
    const client = new Redis(server.url);
    using _ = { [Symbol.dispose]: () => client.disconnect() };
    // This call makes the server cache the scripts.
    await once(client, "lock:earlier", () => {}, { keep: 0 });
    await once(client, KEY, () => {}, { keep: 0 });
    // A Cluster refuses two keys while it moves their slot, and a read must not wait for that.
    const both = server.proxy.requests
      .filter((words) =>
        words.includes(KEY) && words.includes(`{${KEY}}:result`)
      );
    assertEquals(both.length, 1);
  },
  { allowTimers: "a subscription outlives its last waiter by a second" },
);
