/** `fencedGet()` and `fencedSet()` together protect a value that a holder reads and then writes. */
import {
  assert,
  assertEquals,
  assertRejects,
  assertStringIncludes,
} from "@std/assert";

import {
  acquireLock,
  fencedGet,
  fencedSet,
  forceRelease,
  lead,
  LockBackendError,
  LockLostError,
  type LockTarget,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import { pgKind } from "../../support/postgres/clients.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { startRedis } from "../../support/redis/server.ts";
import { usePostgres, useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";

const server = useRedis();
const database = usePostgres();
const MINUTE_MS = 60_000;
const DAY_MS = 86_400_000;
/** The tokens of three holders in a row. They have as many digits as real tokens. */
const [A, B, C] = [1, 2, 3].map((nth) => 1_797_829_945_725_770 + nth);

/** Makes the value and the token of the key `card` older by `ms`. */
type Pass = (ms: number) => Promise<unknown>;

const AGE_KEYS = `for _, key in ipairs(KEYS) do
  local left = redis.call("PTTL", key)
  if left >= 0 then redis.call("PEXPIRE", key, left - ARGV[1]) end
end`;

/** Runs a test on `memory()`, and on an empty Redis. */
function onEachStore(
  name: string,
  run: (on: LockTarget, pass: Pass) => Promise<void>,
): void {
  test(`memory: ${name}`, () => {
    const clock = new FakeClock();
    return run(memory({ clock }), (ms) => clock.advance(ms));
  });
  for (const kind of runtimeClients) {
    test(`${kind.name}: ${name}`, async () => {
      await server.command("FLUSHALL");
      await using it = await kind.open(server.url);
      await run(
        it.client,
        (ms) => server.command("EVAL", AGE_KEYS, 2, "card", "{card}:seen", ms),
      );
    });
  }
}

onEachStore(
  "an earlier holder can't write between the next holder's read and write",
  async (on) => {
    await fencedSet(on, "card", "100", 1);
    assertEquals(await fencedGet(on, "card", A), "100");
    assertEquals(await fencedGet(on, "card", B), "100");
    assertEquals(await fencedSet(on, "card", "20", A), false);
    assertEquals(await fencedSet(on, "card", "30", B), true);
    assertEquals(await fencedGet(on, "card", B), "30");
  },
);

onEachStore(
  "fencedGet() rejects an old token, and doesn't store it",
  async (on) => {
    await fencedGet(on, "card", C);
    const error = await assertRejects(
      () => fencedGet(on, "card", A),
      LockLostError,
    );
    assertEquals([error.reason, error.key], ["taken", "card"]);
    assertStringIncludes(error.stack!, 'Lost the lock that protects "card"');
    assertEquals(await fencedSet(on, "card", "20", B), false);
    await fencedSet(on, "other", "20", B);
    await assertRejects(() => fencedGet(on, "other", A), LockLostError);
  },
);

onEachStore(
  "reading a missing key shuts out earlier holders for a day",
  async (on, pass) => {
    assertEquals(await fencedGet(on, "card", B), null);
    await pass(DAY_MS - MINUTE_MS);
    assertEquals(await fencedSet(on, "card", "20", A), false);
    await pass(2 * MINUTE_MS);
    assertEquals(await fencedGet(on, "card", A), null);
  },
);

onEachStore(
  "the token of a read outlasts a value that expires soon",
  async (on, pass) => {
    await fencedSet(on, "card", "100", A, { ttl: 60 });
    assertEquals(await fencedGet(on, "card", B), "100");
    await pass(2 * MINUTE_MS);
    assertEquals(await fencedSet(on, "card", "20", A), false);
    assertEquals(await fencedGet(on, "card", B), null);
  },
);

onEachStore(
  "writes with a short ttl don't let an earlier reader back in",
  async (on, pass) => {
    await fencedGet(on, "card", A);
    await fencedGet(on, "card", B);
    assert(await fencedSet(on, "card", "30", B, { ttl: 60 }));
    assert(await fencedSet(on, "card", "10", C, { ttl: 60 }));
    await pass(2 * MINUTE_MS);
    assertEquals(await fencedSet(on, "card", "20", A), false);
    await pass(DAY_MS);
    assertEquals(await fencedGet(on, "card", A), null);
  },
);

for (const ttlMs of [undefined, 7 * DAY_MS]) {
  onEachStore(
    `the token lasts as long as a value with ttlMs: ${ttlMs}`,
    async (on, pass) => {
      await fencedGet(on, "card", B);
      await fencedSet(on, "card", "30", B, { ttlMs });
      await pass(2 * DAY_MS);
      assertEquals(await fencedSet(on, "card", "20", A), false);
      await fencedGet(on, "card", C);
      await pass(2 * DAY_MS);
      assertEquals(await fencedSet(on, "card", "20", B), false);
    },
  );
}

for (const { name, open } of runtimeClients) {
  test(`${name}: a read of a value from a plain SET leaves no permanent key`, async () => {
    await server.command("FLUSHALL");
    await using it = await open(server.url);
    await server.command("SET", "kept", "100");
    assertEquals(await fencedGet(it.client, "kept", A), "100");
    const leftMs = Number(await server.command("PTTL", "{kept}:seen"));
    assert(leftMs > DAY_MS - MINUTE_MS && leftMs <= DAY_MS);
  });

  test(`${name}: fencedGet() fails for a key that holds no string, and on a replica`, async () => {
    await using own = await startRedis();
    await using it = await open(own.url);
    await own.command("LPUSH", "list", "100");
    await assertRejects(
      () => fencedGet(it.client, "list", A),
      LockBackendError,
    );
    assertEquals(await own.command("KEYS", "*"), ["list"]);
    await own.command("REPLICAOF", server.host, server.port);
    const error = await assertRejects(
      () => fencedGet(it.client, "card", A),
      LockBackendError,
    );
    assert(["READONLY", "LOADING"].includes(error.reply!), error.message);
  });
}

onEachStore(
  "withLock() rejects with the key of the lock whose token fencedGet() has refused",
  async (on) => {
    // The locks can be on another server than the value.
    const locks = memory({ clock: new FakeClock() });
    const options = { fencing: true };
    // While the clock stands still, only an earlier hold gives this key another token than the rest.
    await withLock(locks, "lock:b", () => {}, options);
    await fencedGet(on, "card", Number.MAX_SAFE_INTEGER);
    const spend = () =>
      withLock(locks, ["lock:a", "lock:b"], ({ fencingTokens }) => {
        const read = () => fencedGet(on, "card", fencingTokens.get("lock:b")!);
        return withLock(locks, "lock:inner", read);
      }, options);
    const error = await assertRejects(spend, LockLostError, '"card"');
    assertEquals(error.key, "lock:b");
  },
);

test("a leader stands by if fencedGet() refuses its token, but not another token", async () => {
  const [on, options] = [memory(), { fencing: true }];
  let terms = 0;
  await lead(on, "lock:sync", async (lock) => {
    if (++terms === 1) {
      await forceRelease(on, "lock:sync");
      await using next = await acquireLock(on, "lock:sync", options);
      await fencedGet(on, "cursor", next.fencingToken!);
    }
    await fencedGet(on, "cursor", lock.fencingToken!);
  }, options);
  assertEquals(terms, 2);
  await assertRejects(
    () => lead(on, "lock:sync", () => fencedGet(on, "cursor", 1), options),
    LockLostError,
  );
});

test("fencedGet() refuses PostgreSQL, a quorum and a missing token", async () => {
  await using db = await pgKind.open(database.url);
  const quorum = redlock([memory(), memory(), memory()]);
  for (const on of [postgres(db.client), quorum]) {
    await assertRejects(
      () => fencedGet(on, "card", A),
      TypeError,
      "it needs one Redis or memory()",
    );
  }
  await assertRejects(
    () => fencedGet(memory(), "card", undefined!),
    TypeError,
    "fencingToken must be",
  );
});
