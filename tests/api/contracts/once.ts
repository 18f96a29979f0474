/** The contract of `once()` on any backend, for callers in one process and in two. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertMatch,
  assertNotMatch,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  forceRelease,
  forgetResult,
  inspectLock,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  once,
} from "@dreamer/utils/lock";
import { storedResultsFeature } from "../../../src/backends/redis/features/results.ts";
import { resolveBackend } from "../../../src/api/connect.ts";
import { generateRandomId } from "../../../src/core/backend/results.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

/** The two clients that the suite runs on. */
export interface OnceWorld {
  readonly here: { readonly on: LockTarget };
  /** Stands in for another process. It is the same as `here` if the backend has only one. */
  readonly there: { readonly on: LockTarget };
}

type Case = (
  it: { readonly here: LockTarget; readonly there: LockTarget; key: string },
) => Promise<void>;

/** Creates a `run()` function that counts its calls, and returns only after `finish()`. */
function task<T>(getResult: () => T) {
  const { promise: finished, resolve: finish } = Promise.withResolvers<void>();
  const { promise: started, resolve: start } = Promise.withResolvers<void>();
  const it = {
    runs: 0,
    started,
    finish: () => finish(),
    async run(): Promise<T> {
      it.runs++;
      start();
      await finished;
      return getResult();
    },
  };
  return it;
}

const times = <T>(count: number, make: () => T) =>
  Array.from({ length: count }, make);

/** Registers all cases. Each test calls `open` once. */
export function onceContract(
  name: string,
  open: () => Promise<OnceWorld & AsyncDisposable>,
): void {
  let serial = 0;

  function testCase(title: string, fn: Case): void {
    test(`${name}: ${title}`, async () => {
      await using world = await open();
      const key = `once:${name}:${++serial}`;
      await fn({ here: world.here.on, there: world.there.on, key });
      // A slow caller may still hold the lock, to check whether it has to run fn.
      await until("it is free", async () => {
        const { held, waiting } = await inspectLock(world.here.on, key);
        return !held && waiting === 0;
      });
      // A result stays stored briefly for callers that waited. Don't wait for it to expire.
      await forgetResult(world.here.on, key);
    }, { allowTimers: "a waiter stays subscribed for a second" });
  }

  testCase(
    "once() runs fn once for all callers, and gives each its result",
    async ({ here, there, key }) => {
      const result = { list: [1, "é🔒", null, { deep: true }], "a b": -0.5 };
      const work = task(() => result);
      const first = once(here, key, work.run, { keep: 0 });
      await work.started;
      const others = [
        ...times(20, () => once(here, key, work.run, { keep: 0 })),
        ...times(20, () => once(there, key, work.run, { keep: 0 })),
      ];
      await until("they wait", async () => {
        const { waiting } = await inspectLock(here, key);
        return here === there || waiting === 1;
      });
      work.finish();
      for (const one of await Promise.all([first, ...others])) {
        assertEquals(one, result);
      }
      assertEquals(work.runs, 1);
    },
  );

  testCase(
    "a result is remembered for `keep` seconds, and can be forgotten",
    async ({ here, there, key }) => {
      let count = 0;
      const run = () => ++count;
      assertEquals(await once(here, key, run, { keep: 60 }), 1);
      // Callers that don't wait get the result too, even while another caller is reading it.
      const calls = times(
        5,
        () => once(there, key, run, { keep: 0, waitMs: 0 }),
      );
      assertEquals(await Promise.all(calls), [1, 1, 1, 1, 1]);
      const { resultMs = 0, held } = await inspectLock(there, key);
      assert(resultMs > 0 && resultMs <= 60_000, `${resultMs} ms`);
      assertFalse(held);
      assertEquals(await forgetResult(there, key), true);
      assertEquals(await forgetResult(here, key), false);
      assertEquals((await inspectLock(here, key)).resultMs, undefined);
      assertEquals(await once(there, key, run, { keep: 0 }), 2);
    },
  );

  testCase(
    "a function in `keep` computes how long each result is remembered",
    async ({ here, there, key }) => {
      let runs = 0;
      const get = (on: LockTarget, seconds: number) =>
        once(on, key, () => ({ run: ++runs, seconds }), {
          keep: (result) => result.seconds,
        });
      // A token can be expired by the time it arrives.
      for (const seconds of [0, -5, 600]) await get(here, seconds);
      assertEquals(await get(there, 1), { run: 3, seconds: 600 });
      const { resultMs = 0 } = await inspectLock(there, key);
      assert(resultMs > 500_000 && resultMs <= 600_000, `${resultMs} ms`);
      await forgetResult(here, key);
      const forever = { keepMs: () => Infinity, stale: Infinity };
      assertEquals(await once(here, key, () => ++runs, forever), 4);
      assertEquals(
        [await once(there, key, () => ++runs, forever), runs],
        [4, 4],
      );
    },
  );

  testCase(
    "if a function in `keep` throws, only the processes that waited get the result",
    async ({ here, there, key }) => {
      const bad = new Error("no expiry");
      const { run, started, finish } = task(() => "token");
      const keep = () => {
        throw bad;
      };
      const first = assertRejects(() => once(here, key, run, { keep }));
      await started;
      const second = here === there
        ? "token"
        : once(there, key, () => "never", { keep: 0 });
      await until("it waits", async () => {
        const { waiting } = await inspectLock(here, key);
        return here === there || waiting === 1;
      });
      finish();
      assertStrictEquals(await first, bad);
      assertEquals(await second, "token");
      assertEquals(await once(there, key, () => "new", { keep: 0 }), "new");
    },
  );

  testCase(
    "`stale` returns the old result immediately, while one caller refreshes it",
    async ({ here, there, key }) => {
      let count = 0;
      const work = task(() => ++count);
      const options = { keep: 0.001, stale: Infinity };
      assertEquals(await once(here, key, () => 0, options), 0);
      await new Promise((done) => setTimeout(done, 5));
      const calls = times(20, () => [here, there])
        .flat().map((on) => once(on, key, work.run, options));
      assertEquals([...new Set(await Promise.all(calls))], [0]);
      await work.started;
      work.finish();
      await until(
        "it is renewed",
        async () => await once<number>(there, key, () => -1, { keep: 0 }) === 1,
      );
      assertEquals([work.runs, count], [1, 1]);
      await until(
        "it is free",
        async () => !(await inspectLock(here, key)).held,
      );
    },
  );

  testCase(
    "without `keep` a caller that comes after the run runs fn again",
    async ({ here, there, key }) => {
      let count = 0;
      const run = () => ++count;
      assertEquals(await once(here, key, run, { keep: 0 }), 1);
      assertEquals((await inspectLock(here, key)).resultMs, undefined);
      assertEquals(await once(there, key, run, { keep: 0 }), 2);
      assertEquals(await once(there, key, run, { keep: 0 }), 3);
      assertEquals(await once(here, key, run, { keep: 0 }), 4);
    },
  );

  testCase("`undefined` is a result", async ({ here, there, key }) => {
    let count = 0;
    const run = () => void count++;
    assertStrictEquals(await once(here, key, run, { keep: 60 }), undefined);
    assertStrictEquals(await once(there, key, run, { keep: 0 }), undefined);
    assertEquals(count, 1);
  });

  testCase(
    "an error of fn reaches the callers in its process, and is not stored",
    async ({ here, there, key }) => {
      const bad = new Error("no paper");
      const work = task<string>(() => {
        throw bad;
      });
      const failing = times(50, () => once(here, key, work.run, { keep: 60 }));
      await work.started;
      const other = here === there
        ? undefined
        : once(there, key, () => "from there", { keep: 0 });
      work.finish();
      for (const outcome of await Promise.allSettled(failing)) {
        assertStrictEquals((outcome as PromiseRejectedResult).reason, bad);
      }
      assertEquals(work.runs, 1);
      if (other !== undefined) assertEquals(await other, "from there");
      assertEquals(await once(here, key, () => "again", { keep: 0 }), "again");
    },
  );

  testCase(
    "a result that is not JSON is rejected with its path, and the lock is released",
    async ({ here, there, key }) => {
      const circular: Record<string, unknown> = {};
      circular.self = { circular };
      const bad: [unknown, string][] = [
        [{ rows: [{ at: new Date(0) }] }, "result.rows[0].at"],
        [{ id: Object(JSON).rawJSON("9007199254740993") }, "result.id"],
        [[1, undefined], "result[1]"],
        [NaN, "result"],
        [10n, "result"],
        [new Map(), "result"],
        [{ then: 1, run: () => {} }, "result.run"],
        [circular, "result.self.circular"],
      ];
      for (const [value, part] of bad) {
        // The cast simulates a value whose type claims that it can be stored.
        const call = once(here, key, () => value as string, { keep: 60 });
        const { message } = await assertRejects(() => call, TypeError);
        const start = `Cannot store the result of "${key}": ${part} must be a `;
        assertEquals(message.slice(0, start.length), start);
        // fn has run, so other hosts get the same error instead of running it again.
        const again = () => once(there, key, () => "again", { keep: 0 });
        const remembered = await assertRejects(again, TypeError, message);
        assertMatch(remembered.message, /remembered.*forgetResult\(\)/);
        assertNotMatch(message, /remembered/);
        assertEquals(await forgetResult(there, key), true);
        assertFalse((await inspectLock(there, key)).held);
      }
      assertEquals(await once(there, key, () => "good", { keep: 0 }), "good");
    },
  );

  testCase(
    "a caller that won't wait is refused while another runs",
    async ({ here, there, key }) => {
      const { run, started, finish } = task(() => "fresh");
      const first = once(here, key, run, { keep: 0 });
      await started;
      const never = () => "never";
      for (const on of [here, there]) {
        const taken = await assertRejects(
          () =>
            once(on, key, never, { keep: 0, waitMs: 0, errorMessage: "Busy" }),
          LockNotAcquiredError,
        );
        assertEquals([taken.message, taken.key], ["Busy", key]);
        const orNull = { keep: 0, waitMs: 20, throwOnFail: false } as const;
        assertStrictEquals(await once(on, key, never, orNull), null);
        const ifTaken = () => "stale";
        const fallback = await once(on, key, never, {
          keep: 0,
          waitMs: 0,
          ifTaken,
        });
        assertEquals(fallback, "stale");
      }
      finish();
      assertEquals(await first, "fresh");
    },
  );

  testCase(
    "a caller that gives up leaves the others alone",
    async ({ here, there, key }) => {
      const lock = await acquireLock(there, key);
      const gone = new Error("the client hung up");
      const aborts = [new AbortController(), new AbortController()];
      const [first, second] = aborts.map(({ signal }) =>
        assertRejects(
          () => once(here, key, () => "never", { keep: 0, signal }),
          Error,
        )
      );
      const third = once(here, key, () => "third", { keep: 0, waitMs: 40_000 });
      for (const abort of aborts) abort.abort(gone);
      assertStrictEquals(await first, gone);
      assertStrictEquals(await second, gone);
      await lock.release();
      assertEquals(await third, "third");
    },
  );

  testCase(
    "a late result is not remembered if it was forgotten after its lease expired",
    async ({ here, there, key }) => {
      const lock = await acquireLock(here, key);
      await lock.extend(0.2).catch(() => {});
      await until(
        "it is over",
        async () => !(await inspectLock(there, key)).held,
      );
      await forgetResult(there, key);
      // Simulate a run that finished in time, but whose result reaches the server only now.
      await resolveBackend(here, storedResultsFeature).results!.write(lock, {
        id: generateRandomId(),
        text: '"outdated"',
        keepMs: 60_000,
        spareMs: 10_000,
        before: undefined,
      });
      await lock.release();
      assertEquals(await once(there, key, () => "new", { keep: 0 }), "new");
    },
  );

  testCase(
    "a result that is forgotten while it is computed is not remembered",
    async ({ here, there, key }) => {
      assertEquals(await once(here, key, () => "old", { keep: 0 }), "old");
      const { run, started, finish } = task(() => "outdated");
      const first = once(here, key, run, { keep: 60 });
      await started;
      assertEquals(await forgetResult(there, key), false);
      const second = once(there, key, () => "never", { keep: 0 });
      await until("it waits", async () => {
        const { waiting } = await inspectLock(here, key);
        return here === there || waiting === 1;
      });
      finish();
      assertEquals([await first, await second], ["outdated", "outdated"]);
      assertEquals(await once(there, key, () => "new", { keep: 0 }), "new");
    },
  );

  testCase(
    "the first result of a key can be forgotten while it is computed",
    async ({ here, there, key }) => {
      const run = async () => {
        await forgetResult(there, key);
        return "outdated";
      };
      assertEquals(await once(here, key, run, { keep: 60 }), "outdated");
      assertEquals(await once(there, key, () => "new", { keep: 0 }), "new");
    },
  );

  testCase(
    "a run that loses its lock rejects, and its result is not stored",
    async ({ here, there, key }) => {
      const error = await assertRejects(
        () => once(here, key, () => forceRelease(there, key), { keep: 60 }),
        LockLostError,
      );
      assertEquals(error.key, key);
      assertEquals(await once(there, key, () => "again", { keep: 0 }), "again");
    },
  );

  testCase(
    "a run stores no result while someone else has its lock",
    async ({ here, there, key }) => {
      let next: DistributedLock | undefined;
      const run = async () => {
        await forceRelease(there, key);
        next = await acquireLock(there, key);
        return "stale";
      };
      await assertRejects(
        () => once(here, key, run, { keep: 60 }),
        LockLostError,
      );
      await next!.release();
      assertEquals(await once(there, key, () => "fresh", { keep: 0 }), "fresh");
    },
  );

  testCase(
    "fn gets the held lock, with the options that were given",
    async ({ here, key }) => {
      const options = { keep: 0, label: "cron", fencing: true, ttl: 20 };
      const token = await once(here, key, async (lock) => {
        assert(lock.isAcquired());
        assertInstanceOf(lock.signal, AbortSignal);
        assertEquals((await inspectLock(here, key)).label, "cron");
        return lock.fencingToken;
      }, options);
      assertMatch(String(token), /^\d+$/);
    },
  );
}
