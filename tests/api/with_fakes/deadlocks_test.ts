/** A call is rejected if it would wait forever for a lock that its own caller holds. */
import { readFile } from "node:fs/promises";
import { assertEquals, assertMatch, assertRejects } from "@std/assert";

import {
  acquireLock,
  type Backend,
  forceRelease,
  lead,
  LockError,
  type LockEvent,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { runtime } from "../../support/processes/process.ts";
import { test } from "../../support/test.ts";

const FOREVER = { waitMs: Infinity };

/** A backend on a fake clock, and a function that waits on that clock. */
interface World {
  readonly on: LockTarget;
  readonly pause: (ms: number) => Promise<void>;
}

/** Runs `story` for up to an hour of fake time, and returns its result. */
async function inAnHour<T>(story: (world: World) => Promise<T>): Promise<T> {
  const clock = new FakeClock();
  const on = memory({ clock });
  const pause = (ms: number) =>
    new Promise<void>((done) => void clock.setTimer(done, ms));
  const result = story({ on, pause });
  let hasEnded = false;
  const end = () => void (hasEnded = true);
  result.then(end, end);
  while (!hasEnded && clock.now() < 3_600_000) {
    await clock.advance(5_000);
    // Under Bun, the library reads files to see who awaits a call. Read one too, so that the fake
    // time doesn't run ahead of those reads.
    await readFile("").catch(() => {});
  }
  if (!hasEnded) throw new Error("It still waits");
  return await result;
}

const nested: Record<string, (world: World) => Promise<unknown>> = {
  "withLock in withLock": ({ on }) =>
    withLock(on, "k", () => withLock(on, "k", () => 1, FOREVER)),
  "lead in withLock": ({ on }) =>
    withLock(on, "k", () => lead(on, "k", () => 1)),
  "once in once, with default options": ({ on }) =>
    once(on, "k", () => once(on, "k", () => 1, { keep: 0 }), { keep: 0 }),
  "once in withLock, after other work": ({ on, pause }) =>
    withLock(on, "k", async () => {
      await pause(50_000);
      const result = await once(on, "k", () => 1, { keep: 0 });
      return result;
    }),
  "a call that other functions return": ({ on, pause }) => {
    const inner = async () => {
      await pause(1);
      return withLock(on, "k", () => 1, FOREVER);
    };
    const outer = async () => {
      await pause(1);
      return inner();
    };
    return withLock(on, "k", outer);
  },
  "a call that is awaited later": ({ on, pause }) =>
    withLock(on, "k", async () => {
      const inner = withLock(on, "k", () => 1, FOREVER);
      await pause(50_000);
      return await inner;
    }),
  "one of several keys, in Promise.all": ({ on, pause }) =>
    withLock(on, ["j", "k"], async () => {
      const inner = withLock(on, "k", () => 1, FOREVER);
      return await Promise.all([inner, pause(1)]);
    }),
  "a writer in a reader": ({ on }) =>
    withLock(on, "k", () => withLock(on, "k", () => 1, FOREVER), {
      shared: true,
    }),
  "a reader in a reader, behind a writer": ({ on, pause }) => {
    const reading = { ...FOREVER, shared: true };
    return withLock(on, "k", async () => {
      void withLock(on, "k", () => {}, { waitMs: 3_000_000 });
      await pause(100);
      return await withLock(on, "k", () => 1, reading);
    }, reading);
  },
};

const innocent: Record<string, (world: World) => Promise<unknown>> = {
  "a call that the holder does not await": async ({ on, pause }) => {
    let inner: Promise<string> | undefined;
    await withLock(on, "k", async () => {
      inner = withLock(on, "k", () => "inner", FOREVER);
      await pause(60_000);
    });
    return await inner;
  },
  "an unrelated call": async ({ on, pause }) => {
    const holder = withLock(on, "k", () => pause(60_000));
    const other = withLock(on, "k", () => "inner", FOREVER);
    await holder;
    return await other;
  },
  "a call that the holder stops waiting for": async ({ on, pause }) => {
    let inner: Promise<string> | undefined;
    await withLock(on, "k", async () => {
      inner = withLock(on, "k", () => "inner", FOREVER);
      await Promise.race([inner, pause(9_000)]);
    });
    return await inner;
  },
  "a call in Promise.any()": async ({ on, pause }) => {
    let inner: Promise<string> | undefined;
    await withLock(on, "k", async () => {
      inner = withLock(on, "k", () => "inner", FOREVER);
      await Promise.any([inner, pause(60_000)]);
    });
    return await inner;
  },
  "a call after an early release": ({ on, pause }) =>
    withLock(on, "k", async (lock) => {
      await lock.release();
      void withLock(on, "k", () => pause(60_000));
      return await withLock(on, "k", () => "inner", FOREVER);
    }),
  "a call that lasts longer than the lease": ({ on }) =>
    withLock(on, "k", () => withLock(on, "k", () => "inner", FOREVER), {
      autoExtend: false,
    }).catch(({ code }) => code === "LOCK_LOST" ? "inner" : code),
  "a reader in a reader, behind a writer that gives up": ({ on, pause }) =>
    withLock(on, "k", async () => {
      const writer = withLock(on, "k", () => {}, { waitMs: 25_000 });
      writer.catch(() => {});
      await pause(1);
      return await withLock(on, "k", () => "inner", {
        shared: true,
        ...FOREVER,
      });
    }, { shared: true }),
  "a reader in a reader, during an outage": ({ on, pause }) => {
    const reading = { ...FOREVER, shared: true, ttl: 600 };
    const queue = (on as Backend).queue!;
    const enqueue = queue.enqueue.bind(queue);
    return withLock(on, "k", async () => {
      const writer = withLock(on, "k", () => {}, { waitMs: 5_000 });
      writer.catch(() => {});
      await pause(1);
      const inner = withLock(on, "k", () => "inner", { ...reading, ttl: 6 });
      await pause(1);
      const outage = pause(50_000);
      queue.enqueue = (requests) => outage.then(() => enqueue(requests));
      return await inner;
    }, reading);
  },
  "a call with a finite waitMs": ({ on }) =>
    withLock(on, "k", () =>
      withLock(on, "k", () => "never", {
        waitMs: 600_000,
        ifTaken: () => "inner",
      })),
};

// Bun doesn't reveal who awaits a Promise.all().
if (runtime === "bun") delete nested["one of several keys, in Promise.all"];

for (const [what, story] of Object.entries(nested)) {
  test(`${what} rejects instead of waiting for itself`, async () => {
    const error = await assertRejects(() => inAnHour(story), LockError);
    assertEquals([error.code, error.key], ["LOCK_NESTED", "k"]);
    assertMatch(
      error.message,
      /the function that holds this lock is awaiting this call/,
    );
  });
}

for (const [what, story] of Object.entries(innocent)) {
  test(`${what} is not mistaken for a deadlock`, async () => {
    assertEquals(await inAnHour(story), "inner");
  });
}

test("a refusal and a waiting event say whether this process holds the lock", async () => {
  const clock = new FakeClock();
  const seen: (boolean | undefined)[] = [];
  const onEvent = (event: LockEvent) => {
    if (event.type === "waiting") seen.push(event.isHeldHere);
  };
  const on = memory({ clock, onEvent });
  const refusal = (call: Promise<unknown>) =>
    assertRejects(() => call, LockNotAcquiredError);
  await withLock(on, "k", async () => {
    for (const keys of ["k", ["j", "k"]]) {
      const error = await refusal(withLock(on, keys, () => {}));
      assertEquals(error.isHeldHere, true);
      assertEquals(
        error.message,
        "Operation in progress, please try again later",
      );
    }
    const waiting = refusal(withLock(on, "k", () => {}, { waitMs: 1_000 }));
    await clock.advance(1_000);
    assertEquals((await waiting).isHeldHere, true);
  });
  assertEquals([...new Set(seen)], [true]);
});

test("isHeldHere is false for a lock that this process has lost", async () => {
  const on = memory();
  const lock = await acquireLock(on, "k");
  await forceRelease(on, "k");
  await on.tryAcquire({ key: "k", owner: "another", ttlMs: 30_000 });
  await assertRejects(() => lock.extend(), LockLostError);
  const again = () => acquireLock(on, "k");
  const { isHeldHere } = await assertRejects(again, LockNotAcquiredError);
  assertEquals(isHeldHere, false);
});

test("looking for a nested call leaves the program's stack traces as they were", async () => {
  // An earlier test may already have left the library's limit behind, so use another one.
  const limit = ++Error.stackTraceLimit;
  using _ = { [Symbol.dispose]: () => void Error.stackTraceLimit-- };
  await inAnHour(({ on }) =>
    assertRejects(() =>
      withLock(on, "k", async () => {
        await assertRejects(() => acquireLock(on, "k", FOREVER), LockError);
        await forceRelease(on, "k");
        await withLock(on, "k", () => {});
      }), LockLostError)
  );
  assertEquals(
    [typeof new Error().stack, Error.stackTraceLimit],
    ["string", limit],
  );
});

test("a nested call for the only permit is rejected, even after a burst of other long waits", async () => {
  await inAnHour(async ({ on, pause }) => {
    let waiters: Promise<void>[] = [];
    await withLock(on, "busy", async () => {
      waiters = Array.from(
        { length: 120 },
        () => withLock(on, "busy", () => {}, FOREVER),
      );
      await pause(15_000);
    }, { maxHoldMs: 60_000 });
    await Promise.all(waiters);
    const options = { ...FOREVER, permits: 1 };
    const nested = () =>
      withLock(on, "k", () => acquireLock(on, "k", options), options);
    await assertRejects(nested, LockError, "deadlock");
  });
});

test("a nested call keeps waiting for a holder whose maxHoldMs will end", async () => {
  await inAnHour(({ on }) => {
    const nested = () =>
      withLock(on, "k", () => acquireLock(on, "k", FOREVER), {
        maxHoldMs: 60_000,
      });
    return assertRejects(nested, LockLostError, "maxHoldMs");
  });
});
