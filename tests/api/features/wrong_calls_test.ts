/** A call that was written for another lock library gets an error that names the right call. */
import {
  assertEquals,
  assertNotMatch,
  assertRejects,
  assertStringIncludes,
} from "@std/assert";
import { inspect } from "node:util";

import {
  acquireLock,
  DistributedLock,
  lead,
  LockNotAcquiredError,
  type LockOptions,
  once,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { streamWithLock } from "@dreamer/utils/lock/http";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { test } from "../../support/test.ts";

const on = memory();
const wrong = (value: unknown) => value as never;
const run = () => "ran";

/** Returns the message of the error that `call` throws, or with which it rejects. */
async function messageOf(call: () => unknown): Promise<string> {
  return (await assertRejects(async () => await call(), Error)).message;
}

function testAdvice(
  what: string,
  calls: [call: () => unknown, advice: string][],
) {
  test(what, async () => {
    for (const [call, advice] of calls) {
      assertStringIncludes(await messageOf(call), advice, `${call}`);
    }
  });
}

test("an unknown option names its replacement, with the unit", async () => {
  const replacements = {
    "use waitMs, the total time to wait in milliseconds": [
      ...["retryCount", "acquireTimeout", "maxRetryAttempts", "retry"],
      ...["retryOptions", "wait"],
    ],
    "use waitMs for the wait, or ttlMs for the lease": ["timeout", "timeoutMs"],
    "use ttlMs, the length of the lease in milliseconds": [
      "lockTimeout",
      "lease",
      "duration",
    ],
    "use permits": ["concurrency", "limit"],
    "use autoExtend: true": ["refreshInterval", "automaticExtensionThreshold"],
    "listen to lock.signal": ["onLockLost"],
    "remove it": ["driftFactor", "priority", "identifier"],
    "use localTurns: 0": ["fifo"],
    "withPermits()": ["weight"],
    "use maxHoldMs, which is in milliseconds": ["maxHold", "max_hold_ms"],
    "use ttl, which is in seconds": ["TTL"],
  };
  for (const [advice, names] of Object.entries(replacements)) {
    for (const name of names) {
      const message = await messageOf(() =>
        withLock(on, "k", run, { [name]: 5 })
      );
      assertStringIncludes(message, `unknown option "${name}"; `);
      assertStringIncludes(message, advice);
      assertNotMatch(message, /expected one of/);
    }
  }
});

test("one error names the replacements of several options", async () => {
  const options = { retryCount: 10, lockTimeout: 500, retryDelay: 200 };
  assertEquals(
    await messageOf(() => acquireLock(on, "k", wrong(options))),
    'Cannot acquire "k": unknown option "retryCount", "retryDelay"; use waitMs, the total time ' +
      'to wait in milliseconds. Also unknown option "lockTimeout"; use ttlMs, the length of the ' +
      "lease in milliseconds",
  );
});

testAdvice("a call recommends only an option that it has, or else withLock()", [
  [
    () => runIdempotent(on, run, wrong({ id: 7 })),
    "expected one of caller, key",
  ],
  [() => runIdempotent(on, run, wrong({ expiresIn: 600 })), "use keep"],
  [
    () => once(on, "k", run, wrong({ keep: 0, concurrency: 2 })),
    "expected one of",
  ],
  [
    () => once(on, "k", run, wrong({ maxAge: 60 })),
    "use keep, the number of seconds",
  ],
  [() => once(on, "k", run, wrong({ keep: 60, refresh: true })), "use stale"],
  [
    () => once(on, "k", run, wrong({ keep: 60, refreshInterval: 5_000 })),
    "use autoExtend",
  ],
  [
    () => releaseAll(memory(), wrong({ timeout: 5 })),
    "expected one of abortAfterMs",
  ],
  [() => releaseAll(memory(), wrong({ abortAfter: 5 })), "use abortAfterMs"],
  [
    () => redlock([memory(), memory(), memory()], wrong({ retryCount: 3 })),
    "In withLock(), use waitMs",
  ],
]);

const BOTH_UNITS =
  "{ ttl: 5000 } for seconds, or { ttlMs: 5000 } for milliseconds";

testAdvice("a call with another shape names the right one", [
  [() => redlock(wrong(on), wrong(on)), "pass several servers in one array"],
  [() => acquireLock(on, ["k"], wrong(5_000)), BOTH_UNITS],
  [() => withLock(on, "k", run, wrong(5_000)), BOTH_UNITS],
  [
    () => streamWithLock(on, "k", () => new Response(), wrong(5_000)),
    BOTH_UNITS,
  ],
  [() => once(on, "k", run, wrong(60)), "{ keep: 60 } for seconds"],
  [
    () => withLock(on, ["k"], wrong(5_000), wrong(run)),
    `write withLock(client, key, (lock) => …, options), with ${BOTH_UNITS}`,
  ],
  [
    () => withLock(on, "k", wrong({ ttl: 5 }), wrong(run)),
    "withLock(client, key, (lock) => …, options)",
  ],
  [
    () => once(on, "k", wrong(60), wrong(run)),
    "once(client, key, (lock) => …, options), with { keep: 60 }",
  ],
  [
    () => lead(on, "k", wrong(5_000)),
    "lead(client, key, (lock) => …, options)",
  ],
  [
    () => acquireLock(on, "k", wrong(run)),
    "write withLock(client, key, (lock) => …, options)",
  ],
  [
    () => redlock([on]),
    "one server needs no quorum, so write withLock(client,",
  ],
  [
    () => redlock(wrong(on)),
    "one server needs no quorum, so write withLock(client,",
  ],
  [
    () =>
      new DistributedLock(
        on,
        "k",
        wrong({ lockTimeout: 500 }),
        wrong(undefined),
      ),
    "await acquireLock(client, key, { ttlMs, waitMs })",
  ],
]);

const KEEP_RUNNING = "The function must keep running until lock.signal aborts";

testAdvice("a wrong call of lead() says how long its function has to run", [
  [() => lead(on, "k", wrong({ onElected() {} })), KEEP_RUNNING],
  [() => lead(on, "k", wrong(5_000), wrong(run)), KEEP_RUNNING],
]);

const MIGRATION = "docs/migrate/redlock.md";
const compatible = new Redlock([on]);
const callRedlock = (name: string, ...args: unknown[]) => () =>
  Reflect.get(compatible, name).apply(compatible, args);

testAdvice("Redlock refuses code for the package redlock", [
  [() => new Redlock([on], wrong({ retryCount: 0 })), MIGRATION],
  [() => new Redlock([on], wrong({ retryDelay: 200 })), MIGRATION],
  [() => new Redlock([on], wrong({ retryJitter: 200 })), MIGRATION],
  [callRedlock("acquire", ["k"], 5_000, { retryCount: -1 }), MIGRATION],
  [callRedlock("withLock", ["k"], 5_000, run, { retryCount: -1 }), MIGRATION],
  [callRedlock("using", ["k"], 5_000, run), MIGRATION],
  [callRedlock("on", "error", run), MIGRATION],
]);

const lock = (config: object = {}) =>
  new Lock({ id: "k", redis: on, ...config });
const mutex = (options: object = {}) =>
  new RedisMutex({ client: on, ...options });

testAdvice(
  "Lock and RedisMutex refuse another library's option instead of ignoring it",
  [
    [() => lock({ ttl: 60 }), "use lease, in milliseconds"],
    [() => lock({ retryCount: 50 }), "use retry: { attempts, delay }"],
    [() => lock({ retry: { retries: 50 } }), "use retry: { attempts, delay }"],
    [() => lock({ refreshInterval: 500 }), "use withLock()"],
    [() => lock().acquire(wrong({ lockTimeout: 60_000 })), "use lease"],
    [() => new RedisMutex(wrong(on)), "write new RedisMutex({ client })"],
    [() => mutex({ lease: 60_000 }), "use lockTimeout, in milliseconds"],
    [() => mutex({ acquireTimeout: 500 }), "maxRetryTime"],
    [() => mutex({ retryOptions: { retryCount: 0 } }), "maxRetryTime"],
    [() => mutex().lock("k", wrong({ ttlMs: 60_000 })), "use lockTimeout"],
    [() => mutex().withLock("k", run, wrong({ permits: 3 })), "use withLock()"],
  ],
);

test("the compatible classes ignore other unknown options, as their originals do", async () => {
  const others = { name: "app", timeout: 5, retryCount: undefined };
  const own = { driftFactor: 0.01, automaticExtensionThreshold: 500 };
  const first = new Redlock([on], wrong({ ...others, ...own, lease: 5 }));
  assertEquals(await first.withLock("k", 10_000, run), "ran");
  assertEquals(await mutex({ ...others, ...own }).withLock("k", run), "ran");
  const last = lock(others);
  assertEquals([await last.acquire(), await last.release()], [true, true]);
});

test("a logged refusal says that the call didn't wait, unless the caller chose that", async () => {
  await using _ = await acquireLock(on, "taken");
  const refusalOf = (keys: string | string[], options?: LockOptions) =>
    assertRejects(() => withLock(on, keys, run, options), LockNotAcquiredError);
  const surprised = [
    await refusalOf("taken"),
    await refusalOf("taken", { permits: 2 }),
    await refusalOf("taken", { signal: new AbortController().signal }),
    await refusalOf(["free", "taken"]),
  ];
  for (const error of surprised) {
    assertStringIncludes(inspect(error), "{ waitMs: 5_000 }");
    assertEquals(
      error.message,
      "Operation in progress, please try again later",
    );
  }
  for (const waitMs of [0, 1]) {
    assertEquals((await refusalOf("taken", { waitMs })).hint, undefined);
  }
});
