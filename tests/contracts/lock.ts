/**
 * What a lock does, wherever it lives: one suite for every client and backend.
 * Others' doings (a key taken over, a key deleted) go through the backend too,
 * so that a world without a server has them as well.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertMatch,
  assertNotEquals,
  assertRejects,
  assertStrictEquals,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  fencedSet,
  forceRelease,
  inspectLock,
  listLocks,
  LockBackendError,
  LockError,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { test } from "../support/test.ts";

/** Where the suite runs. */
export interface World {
  /** What locks are made on; all of it is the suite's own. */
  on: LockTarget;
  /** Lets `ms` go by, timers included. */
  pass(ms: number): Promise<void>;
  /** How many keys there are, where that can be told. */
  keysLeft(): Promise<number>;
  /** Deletes a lock, where `forceRelease()` can't. */
  remove?(key: string): Promise<void>;
}

/**
 * Runs the suite in the world that `open` opens, once for each test.
 *
 * @param hasFakeClock Whether `pass()` lets exactly so much time go by. What
 * leases do by and by is tested there alone: elsewhere the machine may be late.
 * @param isMinimal Whether the backend has only the members that it must have.
 */
export function lockContract(
  name: string,
  open: () => Promise<World & AsyncDisposable>,
  { hasFakeClock = false, isMinimal = false } = {},
): void {
  type Story = (it: World & { key: string; others: Others }) => Promise<void>;
  let serial = 0;

  /** One test, with a key of its own, that must leave nothing behind. */
  function holds(sentence: string, fn: Story): void {
    test(`${name}: ${sentence}`, () => live(fn));
  }

  /** The same for one that needs optional members, such as inspection. */
  function holdsIfAble(sentence: string, fn: Story): void {
    if (!isMinimal) holds(sentence, fn);
  }

  /** The same for one that lets leases end, or be renewed. */
  function holdsOverTime(sentence: string, fn: Story): void {
    if (hasFakeClock) holds(sentence, fn);
  }

  const holdsOverTimeIfAble = isMinimal ? () => {} : holdsOverTime;

  async function live(fn: Story): Promise<void> {
    await using world = await open();
    const key = `contract:${name}:${++serial}`;
    const others = new Others(world, key);
    const { on, pass, keysLeft } = world;
    await fn({ on, pass, keysLeft, key, others });
    await others.leave();
    assertEquals(await keysLeft(), 0, "keys left behind");
  }

  holds("acquireLock() takes a free key and release() frees it", async ({
    on,
    key,
  }) => {
    const lock = await acquireLock(on, key, { ttl: 30 });
    assertInstanceOf(lock, DistributedLock);
    assertEquals([lock.key, lock.keys], [key, [key]]);
    assertMatch(lock.owner, /^[0-9a-f]{32}@$/);
    assert(lock.isAcquired());
    assert(lock.remainingMs > 15_000 && lock.remainingMs <= 30_000 - 302);
    lock.assertHeld();
    assertFalse(lock.signal.aborted);
    assertEquals(await lock.release(), true);
    assertFalse(lock.isAcquired());
    assertEquals(lock.remainingMs, 0);
    assertFalse(lock.signal.aborted, "a release is no loss");
    const error = assertThrows(() => lock.assertHeld(), LockError);
    assertEquals(error.code, "LOCK_NOT_HELD");
    const next = await acquireLock(on, key);
    assertNotEquals(next.owner, lock.owner);
    await next.release();
  });

  holds("a taken key is refused, with the caller's message", async ({
    on,
    key,
  }) => {
    const lock = await acquireLock(on, key, { ttl: 30 });
    const error = await assertRejects(
      () => acquireLock(on, key, { errorMessage: "Withdrawal in progress" }),
      LockNotAcquiredError,
    );
    assertEquals(error.message, "Withdrawal in progress");
    assertEquals([error.code, error.key], ["LOCK_NOT_ACQUIRED", key]);
    const { retryAfterMs } = error;
    assert(
      retryAfterMs === undefined || (retryAfterMs > 0 && retryAfterMs <= 1_000),
    );
    const { message } = await assertRejects(() => acquireLock(on, key), Error);
    const busy = "Operation in progress, please try again later";
    assertEquals(message, busy);
    assertStrictEquals(
      await acquireLock(on, key, { throwOnFail: false }),
      null,
    );
    assert(lock.isAcquired());
    await lock.release();
  });

  holds("release() frees once, however often it is called", async ({
    on,
    key,
  }) => {
    const lock = await acquireLock(on, key);
    assertEquals(
      await Promise.all([lock.release(), lock.release(), lock.release()]),
      [true, false, false],
    );
    assertEquals(await lock.release(), false);
  });

  holds("release() leaves the lock of the next holder alone", async ({
    on,
    key,
    others,
  }) => {
    const lock = await acquireLock(on, key, { ttl: 10 });
    await others.take(lock);
    assertEquals(await lock.release(), false);
    assert(await others.hasIt());
  });

  holdsOverTime(
    "a lock ends by itself after its ttl, and says so before",
    async ({
      on,
      key,
      pass,
    }) => {
      const lock = await acquireLock(on, key, { ttl: 0.6 });
      const { signal } = lock;
      const told = new Promise<void>((done) =>
        signal.addEventListener("abort", () => done(), { once: true })
      );
      let next: DistributedLock | null = null;
      while (next === null) {
        await pass(10);
        next = await acquireLock(on, key, { throwOnFail: false });
      }
      assertFalse(lock.isAcquired(), "two holders");
      await told;
      assertInstanceOf(signal.reason, LockLostError);
      assertEquals(signal.reason.reason, "expired");
      assertEquals([signal.reason.code, signal.reason.key], ["LOCK_LOST", key]);
      assertStrictEquals(
        assertThrows(() => lock.assertHeld(), LockLostError),
        signal.reason,
      );
      await assertRejects(() => lock.extend(), LockLostError);
      assertEquals(await lock.release(), false);
      assert(next.isAcquired());
      await next.release();
    },
  );

  holds("ttl is kept to the millisecond", async ({ on, key }) => {
    const lock = await acquireLock(on, key, { ttl: 29.9 });
    assert(lock.remainingMs > 15_000 && lock.remainingMs <= 29_900 - 301);
    await lock.release();
  });

  holds("extend() sets the lease anew, longer or shorter", async ({
    on,
    key,
  }) => {
    const lock = await acquireLock(on, key, { ttl: 30 });
    await lock.extend(90);
    assert(lock.remainingMs > 60_000 && lock.remainingMs <= 90_000 - 902);
    await lock.extend(15);
    assert(lock.remainingMs > 0 && lock.remainingMs <= 15_000 - 152);
    await lock.extend();
    assert(lock.remainingMs > 15_000 && lock.remainingMs <= 30_000 - 302);
    // In their order, also when nobody waits for one before the next.
    await Promise.all([lock.extend(90), lock.extend(60), lock.extend(15)]);
    assert(lock.remainingMs <= 15_000 - 152);
    await lock.release();
    const error = await assertRejects(() => lock.extend(), LockError);
    assertEquals(error.code, "LOCK_NOT_HELD");
  });

  holdsOverTime(
    "extend() keeps a lock past the ttl that it was acquired for",
    async ({
      on,
      key,
      pass,
    }) => {
      const lock = await acquireLock(on, key, { ttl: 0.8 });
      const { signal } = lock;
      await lock.extend(30);
      await pass(900);
      assertFalse(signal.aborted);
      assert(lock.isAcquired());
      assertStrictEquals(
        await acquireLock(on, key, { throwOnFail: false }),
        null,
      );
      assertEquals(await lock.release(), true);
    },
  );

  holds("extend() tells of a lock that was taken", async ({
    on,
    key,
    others,
  }) => {
    const lock = await acquireLock(on, key, { ttl: 10 });
    const { signal } = lock;
    await others.take(lock);
    const error = await assertRejects(() => lock.extend(), LockLostError);
    assertEquals(error.reason, "taken");
    assertStrictEquals(signal.reason, error);
    assertFalse(lock.isAcquired());
    assert(await others.hasIt());
  });

  holds("extend() tells of a lock that was deleted, and takes nothing", async ({
    on,
    key,
    others,
  }) => {
    const lock = await acquireLock(on, key, { ttl: 10 });
    await others.delete(lock);
    const error = await assertRejects(() => lock.extend(), LockLostError);
    assertEquals(error.reason, "deleted");
    assertEquals(lock.signal.aborted, true);
  });

  holdsIfAble("the label is on the server as long as the lock", async ({
    on,
    key,
  }) => {
    const label = "web-3: Grüße, 你好:7";
    const lock = await acquireLock(on, key, { label });
    assertEquals((await inspectLock(on, key)).label, label);
    assertEquals(await lock.release(), true);
    assertEquals((await inspectLock(on, key)).label, undefined);
  });

  holds("an attempt that arrives twice finds its own owner", async ({
    on,
    key,
  }) => {
    const [first, again] = [1, 2].map(() =>
      new DistributedLock(on, key, "resent", 30)
    );
    assertEquals([await first.acquire(), await again.acquire()], [true, true]);
    assertEquals([await first.release(), await again.release()], [true, false]);
  });

  holds("withLock() holds while fn runs, and passes on its value", async ({
    on,
    key,
  }) => {
    const value = await withLock(on, key, async (lock) => {
      assert(lock.isAcquired());
      await assertRejects(() => withLock(on, key, () => 0), LockError);
      return "done";
    });
    assertEquals(value, "done");
    assertEquals(await withLock(on, key, () => 7), 7);
  });

  holds("withLock() releases, and passes on what fn throws", async ({
    on,
    key,
  }) => {
    const bad = new Error("fn failed");
    const caught = await withLock(on, key, () => Promise.reject(bad))
      .catch((error) => error);
    assertStrictEquals(caught, bad);
    assertEquals("cause" in bad, false);
    await withLock(on, key, () => {});
  });

  holds("withLock() gives null when the key is taken, if told to", async ({
    on,
    key,
  }) => {
    const lock = await acquireLock(on, key);
    let ran = false;
    const value = await withLock(on, key, () => (ran = true), {
      throwOnFail: false,
    });
    assertStrictEquals(value, null);
    assertFalse(ran);
    await lock.release();
  });

  holds("withLock() calls ifTaken instead of fn when the key is taken", async ({
    on,
    key,
  }) => {
    const lock = await acquireLock(on, key);
    const value = await withLock(on, key, () => "ran", {
      ifTaken: (taken) => Promise.resolve(taken),
      errorMessage: "Busy",
      throwOnFail: false,
    });
    assertInstanceOf(value, LockNotAcquiredError);
    assertEquals([value.message, value.key], ["Busy", key]);
    const bad = new TypeError("bad");
    const caught = await withLock(on, key, () => "ran", {
      ifTaken: () => Promise.reject(bad),
    }).catch((error) => error);
    assertStrictEquals(caught, bad);
    await lock.release();
    // What fn returns or throws is no refusal, whatever it is.
    const ifTaken = () => "taken";
    assertEquals(await withLock(on, key, () => null, { ifTaken }), null);
    const thrown = await withLock(on, key, () => Promise.reject(value), {
      ifTaken,
    }).catch((error) => error);
    assertStrictEquals(thrown, value);
  });

  for (const how of ["take", "delete"] as const) {
    holds(`withLock() rejects when others ${how} the lock`, async ({
      on,
      key,
      others,
    }) => {
      const error = await assertRejects(
        () => withLock(on, key, (lock) => others[how](lock)),
        LockLostError,
      );
      assertEquals(error.reason, how === "take" ? "taken" : "deleted");
      const bad = new Error("fn failed first");
      await others.leave();
      const caught = await withLock(on, key, async (lock) => {
        await others[how](lock);
        throw bad;
      }).catch((error) => error);
      assertStrictEquals(caught, bad, "fn's outcome wins");
      assertInstanceOf(bad.cause, LockLostError);
    });
  }

  holdsOverTime(
    "withLock() rejects when the lock expired before fn was done",
    async ({
      on,
      key,
      pass,
    }) => {
      const error = await assertRejects(
        () =>
          withLock(on, key, () => pass(400), {
            ttl: 0.4,
            autoExtend: false,
          }),
        LockLostError,
      );
      assertEquals(error.reason, "expired");
      await until(pass, async () => {
        const lock = await acquireLock(on, key, { throwOnFail: false });
        return lock !== null && lock.release();
      });
    },
  );

  holdsOverTime("withLock() renews for as long as fn takes", async ({
    on,
    key,
    pass,
  }) => {
    const value = await withLock(on, key, async (lock) => {
      for (let i = 0; i < 12; i++) {
        await pass(90);
        lock.assertHeld();
        assertStrictEquals(
          await acquireLock(on, key, { throwOnFail: false }),
          null,
        );
      }
      return "done";
    }, { ttl: 1 });
    assertEquals(value, "done");
  });

  holdsOverTime(
    "maxHoldMs ends a hold that is renewed, and the signal says so",
    async ({
      on,
      key,
      pass,
    }) => {
      const error = await assertRejects(
        () =>
          withLock(on, key, async ({ signal }) => {
            while (!signal.aborted) await pass(10);
          }, { ttl: 1, maxHoldMs: 1_050 }),
        LockLostError,
      );
      assertEquals(error.reason, "max-hold");
    },
  );

  holds(
    "with graceMs the signal aborts that much before others can have the lock",
    async ({ on, key, pass }) => {
      const lock = await acquireLock(on, key, { ttl: 1.2, graceMs: 600 });
      const { signal } = lock;
      let attempts = 0;
      while (!signal.aborted) await pass(10);
      assertInstanceOf(signal.reason, LockLostError);
      for (;; attempts++) {
        const next = await acquireLock(on, key, { throwOnFail: false });
        await next?.release();
        if (next !== null) break;
        await pass(10);
      }
      assert(attempts > 0, "there was no time to stop");
    },
  );

  holdsOverTimeIfAble(
    "fencing tokens grow with each hold, however the last one ended",
    async ({
      on,
      key,
      others,
      pass,
    }) => {
      const drawn: number[] = [];
      const draw = async (ttl = 10) => {
        const lock = await acquireLock(on, key, { ttl, fencing: true });
        assert(Number.isSafeInteger(lock.fencingToken));
        drawn.push(lock.fencingToken!);
        return lock;
      };
      await (await draw()).release();
      await others.delete(await draw());
      const lock = await draw(0.4);
      await until(pass, () => Promise.resolve(!lock.isAcquired()));
      await pass(20);
      await using last = await draw();
      const refused = await acquireLock(on, key, {
        fencing: true,
        throwOnFail: false,
      });
      assertStrictEquals(refused, null);
      assertEquals(drawn, [...drawn].sort((a, b) => a - b));
      assertEquals(new Set(drawn).size, drawn.length);
      assertEquals(last.fencingToken, drawn.at(-1));
      const plain = new DistributedLock(on, `${key}:plain`, "v", 5);
      assertEquals(plain.fencingToken, undefined);
    },
  );

  holdsIfAble(
    "fencedSet() refuses the late, and lets the same hold write again",
    async ({
      on,
      key,
      pass,
    }) => {
      const target = `{${key}}:target`;
      if (name.startsWith("redlock")) {
        await assertRejects(() => fencedSet(on, target, "b", 7), TypeError);
        return;
      }
      assertEquals(await fencedSet(on, target, "b", 7, { ttl: 20 }), true);
      assertEquals(await fencedSet(on, target, "a", 6, { ttl: 20 }), false);
      assertEquals(await fencedSet(on, target, "c", 7, { ttl: 20 }), true);
      assertEquals(await fencedSet(on, target, "d", 8, { ttl: 0.001 }), true);
      await pass(20);
      // Forgotten together with the value.
      assertEquals(await fencedSet(on, target, "e", 1, { ttl: 0.001 }), true);
      await pass(20);
    },
  );

  holdsOverTimeIfAble(
    "resume() goes on with a lock that was let go of by toJSON()",
    async ({
      on,
      key,
      others,
      pass,
    }) => {
      const lock = await acquireLock(on, key, {
        ttl: 1,
        autoExtend: true,
        fencing: true,
        label: "moved",
      });
      const { fencingToken } = lock;
      const json = JSON.stringify(lock);
      assertFalse(lock.isAcquired());
      assert(lock.signal.reason instanceof LockError, "nobody is told");
      assertEquals(await lock.release(), false);
      assertThrows(() => lock.toJSON(), LockError, "handed over");
      const resumed = await DistributedLock.resume(on, json);
      assertEquals(resumed.fencingToken, fencingToken);
      await assertRejects(
        () => DistributedLock.resume(on, json),
        LockLostError,
        "somebody else has it",
      );
      for (let i = 0; i < 12; i++) {
        await pass(90);
        resumed.assertHeld();
      }
      await others.take(resumed);
      const taken = await assertRejects(
        () => DistributedLock.resume(on, json),
        LockLostError,
      );
      assertEquals(taken.reason, "taken");
      await others.leave();
      const gone = await assertRejects(
        () => DistributedLock.resume(on, json),
        LockLostError,
      );
      assertEquals(gone.reason, "expired");
      await resumed.release();
    },
  );

  holdsIfAble(
    "inspectLock() tells all but the owner",
    async ({ on, key, pass }) => {
      assertEquals((await inspectLock(on, key)).held, false);
      const lock = await acquireLock(on, key, {
        ttl: 30,
        label: "me",
        fencing: true,
      });
      await pass(20);
      const info = await inspectLock(on, key);
      assertEquals(info.key, key);
      assertEquals([info.held, info.label], [true, "me"]);
      // Its TIME is made of seconds and microseconds of different clocks.
      if (name !== "ioredis-mock") {
        assert(
          info.heldMs! >= 19 && info.heldMs! < 15_000,
          `${info.heldMs} ms`,
        );
      }
      assertEquals(info.isForeign, undefined);
      assertEquals(info.fencingToken, lock.fencingToken);
      assert(info.remainingMs! > 15_000 && info.remainingMs! <= 30_000);
      assertFalse(JSON.stringify(info).includes(lock.owner.slice(0, 32)));
      await lock.release();
      assertEquals((await inspectLock(on, key)).held, false);
    },
  );

  // These two may run any script as if it were a release.
  if (name !== "minimal" && name !== "ioredis-mock") {
    holdsIfAble(
      "inspectLock() tells since when a lock is held, and its lease",
      async ({ on, key, pass }) => {
        const lock = await acquireLock(on, key, { ttl: 20, autoExtend: true });
        const isAbout = async (ms: number) => {
          const { heldMs, ...info } = await inspectLock(on, key);
          assert(heldMs! >= ms - 3 && heldMs! < 15_000, `${heldMs} ms`);
          assertEquals([info.leaseMs, info.autoExtend], [20_000, true]);
        };
        await pass(30);
        await isAbout(30);
        await lock.release();
      },
    );
  }

  holdsOverTimeIfAble(
    "forceRelease() frees a lock, and its holder is told",
    async ({
      on,
      key,
      pass,
    }) => {
      assertEquals(await forceRelease(on, key), false);
      const lock = await acquireLock(on, key, { ttl: 2, autoExtend: true });
      const { signal } = lock;
      assertEquals(await forceRelease(on, key), true);
      const next = await acquireLock(on, key, { ttl: 10 });
      await until(pass, () => Promise.resolve(signal.aborted));
      assertEquals(signal.reason.reason, "taken");
      assertEquals(await lock.release(), false);
      assertEquals(await next.release(), true);
    },
  );

  holdsIfAble("forceRelease() with an id spares the next holder", async ({
    on,
    key,
  }) => {
    const seen = await acquireLock(on, key, { ttl: 30 });
    const { id, kind } = await inspectLock(on, key);
    assertEquals(kind, "exclusive");
    await seen.release();
    const next = await acquireLock(on, key, { ttl: 30 });
    assertEquals(await forceRelease(on, key, { id }), false);
    await next.extend();
    const { id: another } = await inspectLock(on, key);
    assertEquals(await forceRelease(on, key, { id: another }), true);
    assertEquals(await next.release(), false);
  });

  if (name !== "minimal") {
    holdsIfAble(
      "listLocks() lists what matches, each once, and nothing else",
      async ({
        on,
        key,
      }) => {
        const names = Array.from({ length: 30 }, (_, i) => `${key}:list:${i}`);
        const locks = await Promise.all(
          names.map((name) =>
            acquireLock(on, name, { fencing: true, label: name })
          ),
        );
        await using _ = await acquireLock(on, `${key}:other`);
        const listed: string[] = [];
        for await (const info of listLocks(on, `${key}:list:*`)) {
          assertEquals(info.label, info.key);
          listed.push(info.key);
        }
        assertEquals(listed.sort(), names.sort());
        await Promise.all(locks.map((lock) => lock.release()));
      },
    );
  }

  holds("withLock() is content with an fn that released by itself", async ({
    on,
    key,
  }) => {
    assertEquals(await withLock(on, key, (lock) => lock.release()), true);
  });

  holds("`await using` releases at the end of the block", async ({
    on,
    key,
    others,
  }) => {
    {
      await using lock = await acquireLock(on, key);
      lock.assertHeld();
    }
    {
      await using lock = await acquireLock(on, key, { throwOnFail: false });
      assert(lock !== null);
      await using second = await acquireLock(on, key, { throwOnFail: false });
      assertStrictEquals(second, null);
    }
    const error = await assertRejects(async () => {
      await using lock = await acquireLock(on, key);
      await others.delete(lock);
    }, LockLostError);
    assertEquals(error.reason, "deleted");
    // Of two errors the runtime makes one (SuppressedError); neither is hidden.
    const bad = new Error("the block failed");
    const both = await assertRejects(async () => {
      await using lock = await acquireLock(on, key);
      await others.delete(lock);
      throw bad;
    }) as Error & { error: unknown; suppressed: unknown };
    assertEquals(both.name, "SuppressedError");
    assertInstanceOf(both.error, LockLostError);
    assertStrictEquals(both.suppressed, bad);
  });

  holds("a constructed lock is acquired by acquire(), under its value", async ({
    on,
    key,
  }) => {
    const lock = new DistributedLock(on, key, "my-own-value", 10);
    assertFalse(lock.isAcquired());
    assertEquals([lock.owner, lock.remainingMs], ["my-own-value", 0]);
    assertEquals(lock.signal.aborted, true);
    assertEquals(await lock.release(), false);
    assertEquals(await lock.acquire(), true);
    assertEquals(await lock.acquire(), true, "held already");
    const rival = new DistributedLock(on, key, "another-value", 10);
    assertEquals(await rival.acquire(), false);
    assertEquals(await rival.release(), false);
    assertEquals(await lock.release(), true);
    assertEquals(
      await Promise.all([rival.acquire(), rival.acquire()]),
      [true, true],
    );
    assertEquals(await rival.release(), true);
  });

  holds("a release gives back what is just being acquired", async ({
    on,
    key,
  }) => {
    const lock = new DistributedLock(on, key, "my-own-value", 10);
    const acquiring = lock.acquire();
    assertEquals(await lock.release(), true);
    assertEquals(await acquiring, true);
    assertFalse(lock.isAcquired());
    let inBlock: Promise<boolean>;
    {
      await using another = new DistributedLock(on, key, "another", 10);
      inBlock = another.acquire();
    }
    assertEquals(await inBlock, true);
    const next = new DistributedLock(on, key, "next", 10);
    assertEquals(await next.acquire(), true);
    assertEquals(await next.release(), true);
  });

  holdsIfAble("a handle can be acquired again, as another hold", async ({
    on,
    key,
    others,
  }) => {
    const lock = await acquireLock(on, key, { ttl: 10, label: "again" });
    const { owner, signal } = lock;
    await others.take(lock);
    assertEquals(await lock.release(), false);
    assertEquals(await lock.acquire(), false);
    await others.leave();
    assertEquals(await lock.acquire(), true);
    assertNotEquals(lock.owner, owner);
    assertEquals((await inspectLock(on, key)).label, "again");
    assert(lock.isAcquired());
    assert(lock.signal !== signal);
    assertFalse(lock.signal.aborted);
    assertEquals(await lock.release(), true);
  });

  holdsIfAble(
    "releaseAll() releases what is held, and tells the holders",
    async ({
      on,
      key,
    }) => {
      const lock = await acquireLock(on, key);
      const several = await acquireLock(on, [`${key}:1`, `${key}:2`]);
      await (await acquireLock(on, `${key}:3`)).release();
      const working = withLock(on, `${key}:4`, async ({ signal }) => {
        const aborted = new Promise((resolve) => {
          signal.addEventListener("abort", resolve);
        });
        assertEquals(await releaseAll(on), {
          released: 4,
          unanswered: 0,
          cancelled: 0,
        });
        await aborted;
      });
      const error = await assertRejects(() => working, LockLostError);
      assertEquals(error.reason, "deleted");
      assertMatch(error.message, /releaseAll\(\) released it$/);
      for (const { keys, signal } of [lock, several]) {
        assert(signal.aborted);
        for (const key of keys) assertFalse((await inspectLock(on, key)).held);
      }
      assertEquals(await lock.release(), false);
      const nothing = { released: 0, unanswered: 0, cancelled: 0 };
      assertEquals(await releaseAll(on), nothing);
    },
  );

  holdsIfAble(
    "releaseAll() rejects calls that wait, and all later ones",
    async ({
      on,
      key,
    }) => {
      await acquireLock(on, key);
      const other = `${key}:other`;
      const calls = [
        ...[1, 2, 3].map(() => acquireLock(on, key, { waitMs: 40_000 })),
        acquireLock(on, [key, other], { waitMs: 40_000 }),
        // It may be granted before the server hears of the end.
        acquireLock(on, other),
      ].map((call) => assertRejects(() => call, LockBackendError));
      // As by one signal after the other.
      await Promise.all([releaseAll(on), releaseAll(on)]);
      for (const error of await Promise.all(calls)) {
        assertMatch(error.message, /^Cannot acquire ".+": releaseAll\(\) was/);
      }
      const late = [
        () => acquireLock(on, key),
        () => acquireLock(on, key, { waitMs: 1_000 }),
        () => acquireLock(on, [key, other]),
        () => withLock(on, key, () => {}),
        () => new DistributedLock(on, key, "my-own-value", 10).acquire(),
      ];
      for (const call of late) await assertRejects(call, LockBackendError);
      for (const one of [key, other]) {
        assertFalse((await inspectLock(on, one)).held);
      }
    },
  );

  holds("any string is a key, as it is", async ({ on }) => {
    const keys = [
      "a b",
      "{}",
      "a{b",
      "{a}b{c}",
      "ключ:鍵:🔑",
      "x".repeat(5_000),
    ];
    for (const key of [...keys, "\r\n$3\r\n", "\0"]) {
      await withLock(on, key, async () => {
        await assertRejects(() => acquireLock(on, key), LockNotAcquiredError);
      });
    }
  });

  holds("of many who want it, one at a time has it", async ({ on, key }) => {
    let inside = 0;
    let turns = 0;
    const party = async () => {
      for (let mine = 0; mine < 5;) {
        const done = await withLock(on, key, async (lock) => {
          assertEquals(++inside, 1);
          await Promise.resolve();
          lock.assertHeld();
          inside--;
          return true;
        }, { throwOnFail: false });
        if (done) mine++, turns++;
      }
    };
    await Promise.all(Array.from({ length: 8 }, party));
    assertEquals(turns, 40);
  });
}

/** Tries until it is so; the test's own limit ends what never is. */
async function until(
  pass: (ms: number) => Promise<void>,
  condition: () => Promise<boolean>,
): Promise<void> {
  while (!await condition()) await pass(10);
}

/** What others do to a lock behind its back. */
class Others {
  readonly #world: World;
  readonly #theirs: DistributedLock;

  constructor(world: World, key: string) {
    this.#world = world;
    this.#theirs = new DistributedLock(world.on, key, "somebody-else", 60);
  }

  /** Deletes it, as an operator would. */
  async delete({ key }: DistributedLock): Promise<void> {
    const { on, remove } = this.#world;
    if (remove !== undefined) return await remove(key);
    assertEquals(await forceRelease(on, key), true);
  }

  /** Takes it over. */
  async take(lock: DistributedLock): Promise<void> {
    await this.delete(lock);
    assertEquals(await this.#theirs.acquire(), true);
  }

  /** Whether it is somebody else's now. */
  async hasIt(): Promise<boolean> {
    return await this.#theirs.extend().then(() => true, () => false);
  }

  /** Gives back what was taken over. */
  async leave(): Promise<void> {
    await this.#theirs.release();
  }
}
