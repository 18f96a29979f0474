/**
 * A quorum checks its arguments, excludes other holders, releases on every server, and issues
 * increasing fencing tokens.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertMatch,
  assertRejects,
  assertStrictEquals,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  fencedSet,
  inspectLock,
  LockBackendError,
  type LockEvent,
  LockNotAcquiredError,
  type LockTarget,
  redis,
  redlock,
  type RedlockOptions,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { settle } from "../../support/time/fake_clock.ts";
import { testInFakeTime } from "../../support/time/fake_time.ts";
import { FlakyServer } from "../../support/models/flaky.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { isFull, test } from "../../support/test.ts";
import { now, testQuorum, TTL } from "../../support/models/quorum.ts";

for (const state of ["down", "frozen", "late", "lost"] as const) {
  testQuorum(
    `no call is delayed if one of three servers is ${state}`,
    async (q) => {
      q.are(state);
      const lock = await now(q.acquire());
      assert(lock !== "pending" && lock.isAcquired());
      assertEquals(q.clock.pending, 0, "a timer after the answer");
      assertEquals(await now(lock.extend(20)), undefined);
      assert(lock.remainingMs > 19_000);
      const refused = await now(q.acquire().catch((error) => error));
      assertInstanceOf(refused, LockNotAcquiredError);
      assertEquals((await inspectLock(q.on, "k")).held, true);
      assertEquals(await now(lock.release()), true);
      await q.recover();
      assertEquals(await q.count(), 0, "left behind");
      const next = await q.acquire();
      await settle();
      assertEquals(await q.count(next.owner), 3);
      await next.release();
    },
  );
}

testInFakeTime("competing processes never hold the lock together", async () => {
  const servers = Array.from({ length: 5 }, () => memory());
  // Each process has its own connection to each server, with a different delay.
  const far = (on: Backend, index: number): Backend => ({
    name: "far",
    tryAcquire: async (claim) => {
      await new Promise((go) => setTimeout(go, (index * 7 + 3) % 5));
      return await on.tryAcquire(claim);
    },
    extend: (claims) => on.extend(claims),
    release: (hold) => on.release(hold),
    discard: (claim) => on.discard(claim),
    inquire: (hold) => on.inquire(hold),
  });
  let inside = 0;
  let turns = 0;
  await Promise.all(Array.from({ length: 6 }, async (_, process) => {
    const on = redlock(servers.map((server, i) => far(server, i * process)));
    for (let turn = 0; turn < 5; turn++) {
      await withLock(on, "k", async (lock) => {
        assertEquals(++inside, 1, "two inside");
        await new Promise((go) => setTimeout(go, 1));
        lock.assertHeld();
        inside--;
        turns++;
      }, { ttl: 10, waitMs: 15_000 });
    }
  }));
  assertEquals(turns, 30);
});

testQuorum(
  "a release that too few servers confirm fails, and can be repeated",
  async (q) => {
    const lock = await q.acquire();
    q.are("well", "down", "down");
    const error = await assertRejects(() => lock.release(), LockBackendError);
    assertInstanceOf(error.cause, AggregateError);
    q.are("well", "well");
    // The first server confirmed the earlier release, which still counts.
    assertEquals(await lock.release(), true);
    await q.recover();
    assertEquals(await q.count(), 0);
  },
);

testQuorum(
  "an owner's next hold is released on every server, even if its last release failed",
  async (q) => {
    const lock = new DistributedLock(q.on, "k", crypto.randomUUID(), TTL);
    await lock.acquire();
    q.are("well", "down", "down");
    await assertRejects(() => lock.release(), LockBackendError);
    await q.recover();
    assertEquals(await lock.acquire(), true);
    await settle();
    assertEquals(await q.count(lock.owner), 3);
    assertEquals(await lock.release(), true);
    await settle();
    assertEquals(await q.count(), 0);
  },
);

testQuorum(
  "a release succeeds if one server is down and another's reply is unclear",
  async (q) => {
    const lock = await q.acquire();
    await settle();
    const [first, second] = q.servers;
    first.state = "down";
    second.on.releaseAsMember = async (hold) => {
      await second.inner.release(hold);
      return "unclear";
    };
    assertEquals(await lock.release(), true);
    assertFalse(lock.signal.aborted);
    await q.recover();
    assertEquals(await q.count(), 0);
  },
);

for (const away of [0, 2]) {
  testQuorum(
    `a release is repeated for server ${away + 1}, which missed it`,
    async (q) => {
      const lock = await q.acquire();
      q.servers[away].state = "down";
      assertEquals(await lock.release(), true);
      assertEquals(await q.count(), 1);
      await q.recover();
      assertEquals(await q.count(), 0);
    },
  );
}

test("a quorum counts as closed once too few of its clients are open", () => {
  for (const [size, most] of [[3, 1], [4, 1], [5, 2]]) {
    const closed = new Set<number>();
    const servers = Array.from({ length: size }, (_, i): Backend => ({
      ...new FlakyServer().on,
      isClosed: () => closed.has(i),
    }));
    const on = redlock(servers);
    for (let i = 0; i < size; i++) {
      assertEquals(on.isClosed!(), i > most, `${i} of ${size}`);
      closed.add(i);
    }
    assert(on.isClosed!());
  }
});

test("events go to the quorum's observer, and not to those of its servers", async () => {
  const types: string[] = [];
  const note = (who: string) => (event: LockEvent) =>
    void types.push(`${who} ${event.type}`);
  const members = [0, 1, 2].map(() => memory({ onEvent: note("member") }));
  const on = redlock(members, { onEvent: note("quorum") });
  const lock = await acquireLock(on, "k");
  await lock.release();
  assertEquals(types, ["quorum acquired", "quorum released"]);
});

test("a quorum explains which features it doesn't support", async () => {
  const on = redlock([memory(), memory(), memory()]);
  const error = await assertRejects(
    () => fencedSet(on, "doc", "text", 1),
    TypeError,
  );
  assertMatch(
    error.message,
    /a single server, not a quorum, got redlock$/,
  );
  const plain: Backend = { ...new FlakyServer().on };
  delete plain.raiseFence;
  const fenceless = redlock([memory(), plain, memory()]);
  await assertRejects(
    () => acquireLock(fenceless, "k", { fencing: true }),
    RangeError,
    "fencing must be false on redlock, which issues no fencing tokens",
  );
});

test("redlock() rejects invalid servers and options", () => {
  const client = {
    set: () => Promise.resolve("OK"),
    get: () => Promise.resolve(null),
    del: () => Promise.resolve(0),
    eval: () => Promise.resolve(0),
  };
  const wrong = (value: unknown) => value as never;
  const [a, b, c] = [memory(), memory(), memory()];
  const bad: [LockTarget[], RedlockOptions, typeof Error, RegExp][] = [
    [[a, b], {}, RangeError, /at least 3 servers, got 2$/],
    [[], {}, RangeError, /at least 3 servers, got 0$/],
    [wrong(a), {}, TypeError, /targets must be an array/],
    [
      [a, b, a],
      {},
      RangeError,
      /server 3 is the same as server 1; list each server once/,
    ],
    [[client, b, client], {}, RangeError, /server 3 is the same as server 1/],
    [
      [a, client, redis(client)],
      {},
      RangeError,
      /server 3 is the same as server 2/,
    ],
    [[a, b, redlock([a, b, c])], {}, TypeError, /server 3 must not be a/],
    [[a, b, wrong("redis://:secret@host")], {}, TypeError, /got a string$/],
    [[a, b, c], wrong(7), TypeError, /options must be an object/],
    [[a, b, c], { serverTimeoutMs: 0 }, RangeError, /must be greater than 0/],
    [[a, b, c], { serverTimeoutMs: NaN }, RangeError, /must be greater than 0/],
    [[a, b, c], { serverTimeoutMs: wrong("1") }, TypeError, /be a number/],
    [[a, b, c], { onEvent: wrong("x") }, TypeError, /be a function/],
  ];
  for (const [targets, options, kind, text] of bad) {
    const error = assertThrows(() => redlock(targets, options), kind);
    assertMatch((error as Error).message, /^Cannot (set up|use)/);
    assertMatch((error as Error).message, text);
    assertFalse((error as Error).message.includes("secret"));
  }
  assertStrictEquals(redlock([a, b, c]).name, "redlock");
  // Two clients of the same kind are accepted, because each can have its own server.
  redlock([client, { ...client }, a]);
});

const HOLDS = isFull ? 100_000 : 10_000;
const SEED = 20_260_000;
const timeoutMs = 120_000;

/** Runs `fences.ts`, which acquires and releases a lock `holds` times, and returns its totals. */
async function live(holds: number, how: string) {
  const script = new URL(
    "../../support/programs/fences.ts",
    import.meta.url,
  );
  await using living = spawnScript(script, [SEED, holds, how]);
  const sums = await living.next("done", timeoutMs);
  assertEquals(await living.exited, { code: 0, signal: null });
  return sums as Record<"held" | "fallen" | "failed" | "wiped", number>;
}

test(
  "tokens increase with random majorities, skewed clocks and wiped servers",
  async () => {
    const { held, fallen, failed, wiped } = await live(HOLDS, "well");
    assertEquals(fallen, 0);
    assertEquals(held, HOLDS);
    // The test only means something if enough attempts failed and enough servers were wiped.
    assert(failed > HOLDS / 20 && wiped > HOLDS / 1_000, `${failed}, ${wiped}`);
  },
  { timeoutMs },
);

test(
  "the test with random majorities finds decreasing tokens if they aren't copied to the other servers",
  async () => {
    const { fallen } = await live(HOLDS / 20, "forgetful");
    assert(fallen > HOLDS / 1_000, `${fallen} fell`);
  },
  { timeoutMs },
);

/** Three servers whose clocks read 100, 50 and 40 µs. Those in `away` are unreachable. */
function skewedServers() {
  const away = new Set<number>();
  const raised: string[] = [];
  const members = [100, 50, 40].map((micros, i): Backend => {
    const on = memory({
      clock: {
        now: () => performance.now(),
        wall: () => micros / 1000,
        setTimer: () => () => {},
      },
    });
    const { tryAcquireFenced, raiseFence, release } = on;
    const reach = <T>(fn: () => Promise<T>): Promise<T> =>
      away.has(i) ? Promise.reject(new LockBackendError("k", "away")) : fn();
    on.tryAcquireFenced = (claim) =>
      reach(() => tryAcquireFenced!.call(on, claim));
    on.release = (hold) => reach(() => release.call(on, hold));
    on.discard = (claim) => void on.release(claim).catch(() => {});
    on.raiseFence = (hold, token) => {
      raised.push(`${i + 1} to ${token}`);
      return reach(() => raiseFence!.call(on, hold, token));
    };
    return on;
  });
  return { members, away, raised };
}

for (const isWrittenBack of [true, false]) {
  const outcome = isWrittenBack
    ? "increases"
    : "decreases if tokens aren't copied to the other servers";
  test(`when the server whose clock is furthest ahead goes down, the fencing token ${outcome}`, async () => {
    const { members, away } = skewedServers();
    if (!isWrittenBack) {
      for (const on of members) on.raiseFence = () => Promise.resolve("done");
    }
    const on = redlock(members);
    // By their own clocks, the first majority issues the tokens 100 and 50, and the second 51 and 40.
    away.add(2);
    const a = await acquireLock(on, "k", { fencing: true });
    assertEquals(a.fencingToken, 100);
    await a.release();
    await settle();
    away.delete(2);
    away.add(0);
    const b = await acquireLock(on, "k", { fencing: true });
    assertEquals(b.fencingToken, isWrittenBack ? 101 : 51);
    await b.release();
  });
}

test("a token is written back only to servers that have a lower one", async () => {
  const { members, raised } = skewedServers();
  const lock = await acquireLock(redlock(members), "k", { fencing: true });
  await settle();
  assertEquals([lock.fencingToken, raised], [100, ["2 to 100", "3 to 100"]]);
  await lock.release();
});

test("an attempt fails and leaves nothing behind if no majority stores its token", async () => {
  const { members, away } = skewedServers();
  const on = redlock(members);
  for (const member of members.slice(1)) {
    member.raiseFence = () => Promise.reject(new LockBackendError("k", "away"));
  }
  const error = await assertRejects(
    () => acquireLock(on, "k", { fencing: true }),
    LockBackendError,
  );
  assertEquals(
    error.message,
    'Cannot acquire "k": servers 2 and 3 of 3 failed',
  );
  for (const verdict of ["absent", "taken"] as const) {
    for (const member of members.slice(1)) {
      member.raiseFence = () => Promise.resolve(verdict);
    }
    const lost = await acquireLock(on, "k", { fencing: true })
      .catch((error) => error.code);
    assertEquals(
      lost,
      verdict === "taken" ? "LOCK_NOT_ACQUIRED" : "LOCK_BACKEND",
    );
  }
  await settle();
  for (const member of members) {
    assertEquals((await member.inspect!("k")).owner, undefined);
  }
  assertEquals(away.size, 0);
});

test("inspectLock() shows the holder's token, even if a slow server issued a higher one", async () => {
  const { members } = skewedServers();
  const [first] = members;
  const tryAcquireFenced = first.tryAcquireFenced!;
  let sendReply = () => {};
  first.tryAcquireFenced = async (claim) => {
    const vote = await tryAcquireFenced(claim);
    await new Promise<void>((resolve) => sendReply = resolve);
    return vote;
  };
  const on = redlock(members);
  const lock = await acquireLock(on, "k", { fencing: true });
  // The first server issued 100, but the attempt didn't wait for its reply.
  assertEquals(lock.fencingToken, 50);
  assertEquals((await inspectLock(on, "k")).fencingToken, 50);
  sendReply();
  await settle();
  assertEquals((await inspectLock(on, "k")).fencingToken, 50);
  await lock.release();
  await settle();
  assertEquals((await inspectLock(on, "k")).fencingToken, 50);
});
