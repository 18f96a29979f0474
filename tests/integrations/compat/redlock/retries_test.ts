/** How long a `Redlock` retries, what cancels it, and which outages it survives. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";

import {
  acquireLock,
  inspectLock,
  LockBackendError,
  type LockTarget,
  releaseAll,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisConnectionError, Redlock } from "@dreamer/utils/lock/redlock";
import { clients } from "../../../support/redis/clients.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import { after, before, test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { steadyTime } from "../../../support/time/steady_time.ts";
import { assertCancelsFirstAttempt } from "../cancellation.ts";

/** Options for a single attempt. */
const ONCE = { maxRetryAttempts: 0 };

const SERVERS = 3;

let servers: RedisServer[];
before(async () => {
  servers = await Promise.all(
    Array.from({ length: SERVERS }, () => startRedis()),
  );
});
after(() => Promise.all(servers.map((server) => server.stop())));

/** The clients that can be reconnected after they were closed. */
const kinds = clients.filter(({ name }) =>
  /^(io)?redis[4-9]?$|^bun$/.test(name)
);

for (const { name, open } of kinds) {
  // Close the only client, or a majority of three.
  for (const [count, closed] of [[1, 1], [SERVERS, 2]]) {
    const story = async (key: string, ttlMs: number, retries: number) => {
      const all = await Promise.all(
        servers.slice(0, count).map(({ url }) => open(url)),
      );
      try {
        await using _ = steadyTime(servers);
        const redlock = new Redlock(all.map(({ client }) => client), {
          maxRetryAttempts: retries,
        });
        const away = all.slice(0, closed);
        await Promise.all(away.map((it) => it.close()));
        const acquiring = redlock.acquire(key, ttlMs);
        acquiring.catch(() => {});
        await new Promise((done) => setTimeout(done, 200));
        if (retries > 0) {
          await Promise.all(away.map((it) => connect(it.client)));
        }
        const lock = await acquiring;
        assert(lock !== null && lock.isValid);
        assertEquals(await lock.release(), true);
      } finally {
        await Promise.all(all.map((it) => it.close()));
      }
      await timersEnd();
    };
    test(`${name}: acquire() succeeds if ${closed} of ${count} clients reconnect before the last retry`, () =>
      story(`back:${name}`, 10_000, 30));
    test(`${name}: acquire() without retries rejects if ${closed} of ${count} clients are closed`, async () => {
      const attempt = () => story(`away:${name}`, 10_000, 0);
      await assertRejects(attempt, RedisConnectionError);
      await timersEnd();
    });
  }
}

async function connect(target: LockTarget): Promise<void> {
  const client = target as unknown as {
    status?: string;
    connect(): Promise<unknown>;
  };
  // ioredis refuses to connect until the server has closed the previous connection.
  await until("the client is closed", () => (client.status ?? "end") === "end");
  await client.connect();
}

test("3 retries wait for 900 ms, and 0 retries don't wait", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const held = await new Redlock([on]).acquire("patience", 60_000);
  assertEquals(await new Redlock([on], ONCE).acquire("patience", 1_000), null);
  let result: unknown;
  const acquired = new Redlock([on]).acquire("patience", 1_000)
    .then((lock) => result = lock);
  await clock.advance(890);
  assertEquals(result, undefined);
  await clock.advance(20);
  assertEquals(result, null);
  await acquired;
  const ever = new Redlock([on], {
    maxRetryAttempts: Infinity,
    retryDelayMs: 0,
    retryJitterMs: 0,
  });
  const last = ever.acquire("patience", 1_000);
  await clock.advance(30_000);
  assertEquals(await held?.release(), true);
  assertEquals(await (await last)?.release(), true);
});

test("the wait for several keys counts from a slow server's first refusal", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const { tryAcquireAll } = on;
  on.tryAcquireAll = async (...args) => {
    const result = await tryAcquireAll!.apply(on, args);
    clock.stall(5_000);
    on.tryAcquireAll = tryAcquireAll;
    return result;
  };
  const holder = await acquireLock(on, "b", { ttl: 60 });
  const retryOptions = {
    retryDelayMs: 100,
    retryJitterMs: 0,
    maxRetryAttempts: 5,
  };
  const acquiring = new Redlock([on], retryOptions).acquire(["a", "b"], 10_000);
  await settle();
  await clock.advance(400);
  await holder.release();
  await clock.advance(300);
  const lock = await acquiring;
  assertEquals(await lock?.release(), true);
});

test("releaseAll() and a closed client cancel a waiter", async () => {
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  await using holder = await open(servers[0].url);
  await acquireLock(holder.client, "ended", { ttl: 600 });
  for (const end of ["releaseAll", "close"]) {
    await using opened = await open(servers[0].url);
    const { client } = opened;
    const redlock = new Redlock([client], { maxRetryAttempts: Infinity });
    const waiting = assertRejects(
      () => redlock.withLock("ended", 5_000, () => {}),
      RedisConnectionError,
      end === "releaseAll" ? "releaseAll() was called" : "closed",
    );
    await until("the waiter is queued", async () => {
      return (await inspectLock(holder.client, "ended")).waiting === 1;
    });
    if (end === "releaseAll") await releaseAll(client);
    else await opened[Symbol.asyncDispose]();
    await waiting;
  }
});

test("releaseAll() cancels the first attempt for several keys", () =>
  assertCancelsFirstAttempt((on) =>
    new Redlock([on], { maxRetryAttempts: Infinity }).acquire(
      ["a", "b"],
      10_000,
    )
  ));

test(
  "a Redlock works with one of three servers down or frozen, but not with two down",
  async () => {
    const own = await Promise.all([startRedis(), startRedis(), startRedis()]);
    const { open } = clients.find(({ name }) => name === "redis")!;
    const opened = await Promise.all(own.map(({ url }) => open(url)));
    const redlock = new Redlock(opened.map(({ client }) => client));
    const isFine = async (key: string) => {
      const lock = await redlock.acquire(key, 20_000);
      assert(lock?.isValid);
      assert(await lock.extend());
      assertEquals(await lock.release(), true);
    };
    await using _ = steadyTime(own.slice(0, 2));
    own[2].freeze();
    await isFine("frozen");
    own[2].thaw();
    await own[2].kill();
    await isFine("dead");
    await own[1].kill();
    const error = await assertRejects(
      () => redlock.acquire("gone", 1_000),
      RedisConnectionError,
    );
    assertInstanceOf(error, LockBackendError);
    const text = `Redis operation 'acquire' failed: Cannot acquire "gone"`;
    assert(error.message.startsWith(text), error.message);
    assertEquals(error.key, "gone");
    assertInstanceOf(error.cause, LockBackendError);
    let isCalled = false;
    await assertRejects(
      () => redlock.withLock("gone", 1_000, () => void (isCalled = true)),
      RedisConnectionError,
    );
    assertEquals(isCalled, false);
    await Promise.all(opened.map((one) => one.close()));
    await Promise.all(own.map((one) => one.stop()));
  },
  { allowTimers: "the clean-up keeps retrying on the dead servers" },
);
