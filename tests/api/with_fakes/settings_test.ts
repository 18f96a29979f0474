/** Invalid arguments are refused with a clear message, before anything is sent. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertMatch,
  assertRejects,
  assertStrictEquals,
  assertThrows,
} from "@std/assert";
import { Buffer } from "node:buffer";

import {
  acquireLock,
  type CommandFunction,
  DistributedLock,
  fencedSet,
  forceRelease,
  inspectLock,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { caught, neverCalled, wrong } from "../../support/errors.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";

const sent: string[][] = [];
const send: CommandFunction = (args) => {
  sent.push(args);
  return Promise.resolve(null);
};
const targets = [memory(), send];

/** Runs `fn`, and fails if it sends a command. */
async function sendsNothing(fn: () => Promise<void>): Promise<void> {
  await fn();
  assertEquals(sent.splice(0), []);
}

let serial = 0;
const newKey = () => `errors:${++serial}`;

/** Asserts that `fn` throws exactly this error. */
async function assertRefused(
  fn: () => unknown,
  kind: ErrorConstructor,
  message: string,
): Promise<void> {
  const error = await caught(fn);
  assertEquals([error.constructor, error.message], [kind, message]);
}

const USE_ACQUIRE_LOCK = "this constructor is for a custom owner, so write " +
  "await acquireLock(client, key, { ttlMs, waitMs }) instead";

const LONG_LABEL = "x".repeat(201);

const NAMES = "ttl, ttlMs, waitMs, signal, throwOnFail, " +
  "errorMessage, autoExtend, maxHoldMs, graceMs, localTurns, permits, shared, replicas, fencing, label";

const badOptions: [
  options: unknown,
  kind: ErrorConstructor,
  rule: string,
  value: string,
][] = [
  [{ ttl: NaN }, RangeError, "ttl must be greater than 0", "NaN"],
  [{ ttl: 0 }, RangeError, "ttl must be greater than 0", "0"],
  [{ ttl: -1 }, RangeError, "ttl must be greater than 0", "-1"],
  [{ ttl: -Infinity }, RangeError, "ttl must be greater than 0", "-Infinity"],
  [
    { ttl: Infinity },
    RangeError,
    "ttl must be at most 9007199254740",
    "Infinity",
  ],
  [{ ttl: 1e300 }, RangeError, "ttl must be at most 9007199254740", "1e+300"],
  [
    { ttl: 9007199254741 },
    RangeError,
    "ttl must be at most 9007199254740",
    "9007199254741",
  ],
  [{ ttl: 0.0004 }, RangeError, "ttl must be at least 0.001", "0.0004"],
  [
    { ttl: Number.MIN_VALUE },
    RangeError,
    "ttl must be at least 0.001",
    "5e-324",
  ],
  [{ ttl: "10" }, TypeError, "ttl must be a number of seconds", '"10"'],
  [{ ttl: null }, TypeError, "ttl must be a number of seconds", "null"],
  [{ ttl: 10n }, TypeError, "ttl must be a number of seconds", "10n"],
  [
    { ttl: new Date(0) },
    TypeError,
    "ttl must be a number of seconds",
    "an object (Date)",
  ],
  [{ tll: 10 }, TypeError, NAMES, '"tll"'],
  [{ colour: 10 }, TypeError, NAMES, '"colour"'],
  [null, TypeError, "options must be an object", "null"],
  ["ttl=10", TypeError, "options must be an object", "a string"],
  [
    10,
    TypeError,
    "options must be an object",
    "a number; write { ttl: 10 } for seconds, or { ttlMs: 10 } for milliseconds",
  ],
  [
    Promise.resolve({ ttl: 10 }),
    TypeError,
    "options must be an object",
    "an object (Promise)",
  ],
  [{ throwOnFail: 0 }, TypeError, "throwOnFail must be a boolean", "0"],
  [
    { throwOnFail: "false" },
    TypeError,
    "throwOnFail must be a boolean",
    '"false"',
  ],
  [{ throwOnFail: null }, TypeError, "throwOnFail must be a boolean", "null"],
  [{ errorMessage: 7 }, TypeError, "errorMessage must be a string", "7"],
  [
    { errorMessage: new Error("taken") },
    TypeError,
    "errorMessage must be a string",
    "an object (Error)",
  ],
  [{ label: 7 }, TypeError, "label must be a string", "7"],
  [
    { label: LONG_LABEL },
    RangeError,
    "label must be at most 200 characters long",
    `"${"x".repeat(80)}…"`,
  ],
  [
    { signal: new AbortController() },
    TypeError,
    "signal must be an AbortSignal",
    "an object (AbortController)",
  ],
  [
    { signal: { aborted: false } },
    TypeError,
    "signal must be an AbortSignal",
    "an object",
  ],
  [{ signal: 5000 }, TypeError, "signal must be an AbortSignal", "5000"],
  [{ autoExtend: 1 }, TypeError, "autoExtend must be a boolean", "1"],
  [{ fencing: "yes" }, TypeError, "fencing must be a boolean", '"yes"'],
  [{ maxHoldMs: "1" }, TypeError, "maxHoldMs must be a number", '"1"'],
  [{ maxHoldMs: 0 }, RangeError, "maxHoldMs must be greater than 0", "0"],
  [{ maxHoldMs: NaN }, RangeError, "maxHoldMs must be greater than 0", "NaN"],
  [{ graceMs: -1 }, RangeError, "graceMs must be at least 0", "-1"],
  [
    { ttl: 9, graceMs: 5_000 },
    RangeError,
    "graceMs must be at most 4500, which is half of ttl",
    "5000",
  ],
  [{ waitMs: "1000" }, TypeError, "waitMs must be a number", '"1000"'],
  [{ waitMs: -1 }, RangeError, "waitMs must be at least 0", "-1"],
  [{ waitMs: NaN }, RangeError, "waitMs must be at least 0", "NaN"],
  [{ localTurns: true }, TypeError, "localTurns must be a number", "true"],
  [
    { localTurns: -1 },
    RangeError,
    "localTurns must be a whole number of at least 0",
    "-1",
  ],
  [
    { localTurns: 1.5 },
    RangeError,
    "localTurns must be a whole number of at least 0",
    "1.5",
  ],
  [
    { localTurns: Infinity },
    RangeError,
    "localTurns must be a whole number of at least 0",
    "Infinity",
  ],
  [[], TypeError, "options must be an object", "an array"],
];

/** Formats options for the title of a test. */
function shown(options: unknown): string {
  if (
    typeof options !== "object" || options === null || Array.isArray(options)
  ) {
    return JSON.stringify(options);
  }
  if (options instanceof Promise) return "a Promise";
  const [[name, value]] = Object.entries(options);
  const text = typeof value === "string"
    ? `"${value.length > 20 ? `${value.slice(0, 3)}…` : value}"`
    : typeof value === "object" && value !== null
    ? value.constructor.name
    : `${value}${typeof value === "bigint" ? "n" : ""}`;
  return `{ ${name}: ${text} }`;
}

for (const [options, kind, rule, value] of badOptions) {
  test(`the options ${shown(options)} are refused: ${rule}`, () =>
    sendsNothing(async () => {
      for (const on of targets) {
        const key = newKey();
        const message = `Cannot acquire "${key}": ` +
          (rule === NAMES
            ? `unknown option ${value}; expected one of ${rule}`
            : `${rule}, got ${value}`);
        const bad = wrong(options);
        await assertRefused(() => acquireLock(on, key, bad), kind, message);
        await assertRefused(
          () => withLock(on, key, neverCalled, bad),
          kind,
          message.replace(NAMES, `${NAMES}, ifTaken`),
        );
      }
    }));
}

const badKeys: [
  key: unknown,
  kind: ErrorConstructor,
  rule: string,
  value: string,
][] = [
  ["", RangeError, "key must not be empty", '""'],
  [undefined, TypeError, "key must be a string", "undefined"],
  [null, TypeError, "key must be a string", "null"],
  [7, TypeError, "key must be a string", "7"],
  [Symbol("key"), TypeError, "key must be a string", "Symbol(key)"],
  [
    Buffer.from("key"),
    TypeError,
    "key must be a string",
    "an object (Buffer)",
  ],
  [new String("key"), TypeError, "key must be a string", "an object (String)"],
];

for (const [key, kind, rule, value] of badKeys) {
  test(`a key that is ${value} is refused: ${rule}`, () =>
    sendsNothing(async () => {
      const ending = `: ${rule}, got ${value}`;
      for (const on of targets) {
        await assertRefused(
          () => acquireLock(on, wrong(key)),
          kind,
          `Cannot acquire a lock${ending}`,
        );
        await assertRefused(
          () => withLock(on, wrong(key), neverCalled),
          kind,
          `Cannot acquire a lock${ending}`,
        );
        await assertRefused(
          () => new DistributedLock(on, wrong(key), "owner", 10),
          kind,
          `Cannot create a lock${ending}`,
        );
      }
    }));
}

for (
  const [fn, value] of [
    [undefined, "undefined"],
    ["fn", '"fn"'],
    [Promise.resolve(), "an object (Promise)"],
  ]
) {
  test(`withLock() refuses ${value} in place of a callback`, () =>
    sendsNothing(async () => {
      for (const on of targets) {
        await assertRefused(
          () => withLock(on, newKey(), wrong(fn)),
          TypeError,
          "Cannot run with a lock: fn must be a function, " +
            `got ${value}; write withLock(client, key, (lock) => …, options)`,
        );
      }
    }));
}

const badLocks: [
  value: unknown,
  ttl: unknown,
  kind: ErrorConstructor,
  ending: string,
][] = [
  [
    undefined,
    10,
    TypeError,
    `value must be a string, got undefined; ${USE_ACQUIRE_LOCK}`,
  ],
  [
    7,
    10,
    TypeError,
    `value must be a string, got a number; ${USE_ACQUIRE_LOCK}`,
  ],
  ["", 10, RangeError, 'value must not be empty, got ""'],
  [
    "owner",
    undefined,
    TypeError,
    "ttl must be a number of seconds, got undefined",
  ],
  ["owner", 0, RangeError, "ttl must be greater than 0, got 0"],
  [
    "owner",
    Infinity,
    RangeError,
    "ttl must be at most 9007199254740, got Infinity",
  ],
];

for (const [value, ttl, kind, ending] of badLocks) {
  test(`new DistributedLock() throws: ${ending}`, () =>
    sendsNothing(async () => {
      for (const on of targets) {
        await assertRefused(
          () => new DistributedLock(on, newKey(), wrong(value), wrong(ttl)),
          kind,
          `Cannot create a lock: ${ending}`,
        );
      }
    }));
}

const badTtls = [
  ...badOptions,
  [
    { ttl: false },
    TypeError,
    "ttl must be a number of seconds",
    "false",
  ] as const,
].filter(([options]) =>
  Object.hasOwn(Object(options), "ttl") &&
  !Object.hasOwn(Object(options), "graceMs")
);

for (const [options, kind, rule, value] of badTtls) {
  const { ttl } = options as { ttl: unknown };
  test(`extend() refuses a ttl of ${value}, and the lock stays held: ${rule}`, async () => {
    const key = newKey();
    const lock = await acquireLock(memory(), key);
    await assertRefused(
      () => lock.extend(wrong(ttl)),
      kind,
      `Cannot extend "${key}": ${rule}, got ${value}`,
    );
    assert(lock.isAcquired());
    assertEquals(await lock.release(), true);
  });
}

test("a key with a lone surrogate is refused, because the server would store a different key", () =>
  sendsNothing(async () => {
    const key = "half \udd12";
    const calls: ((on: LockTarget) => unknown)[] = [
      (on) => acquireLock(on, key),
      (on) => acquireLock(on, ["a", key]),
      (on) => withLock(on, key, neverCalled),
      (on) => inspectLock(on, key),
      (on) => forceRelease(on, key),
      (on) => fencedSet(on, key, "value", 1),
      (on) => new DistributedLock(on, key, "owner", 10),
      (on) => new DistributedLock(on, "key", key, 10),
      (on) => new Lock({ id: key, redis: on }),
      (on) => new Redlock([on]).acquire(key, 1_000),
      (on) => new RedisMutex({ client: on }).lock(key),
    ];
    for (const on of targets) {
      for (const call of calls) {
        const error = await caught(() => call(on));
        assertInstanceOf(error, RangeError, `${call} ${error}`);
        assertMatch(
          error.message,
          / must not contain half of a surrogate pair/,
        );
      }
    }
  }));

for (const reason of [new Error("enough"), "enough", undefined, null]) {
  test(`a call whose signal was aborted with ${reason} rejects before anything is sent`, () =>
    sendsNothing(async () => {
      const signal = AbortSignal.abort(reason);
      for (const on of targets) {
        const outcomes = await Promise.allSettled([
          acquireLock(on, newKey(), { signal }),
          acquireLock(on, newKey(), { signal, throwOnFail: false }),
          withLock(on, newKey(), neverCalled, { signal }),
        ]);
        for (const outcome of outcomes) {
          assertEquals(outcome.status, "rejected");
          const given = (outcome as PromiseRejectedResult).reason;
          assertStrictEquals(given, signal.reason);
        }
      }
    }));
}

test("extend() and the constructor accept { ttl }, but no option beside it", async () => {
  const on = memory({ clock: new FakeClock() });
  await using lock = new DistributedLock(on, "k", "owner", { ttl: 20 });
  await lock.acquire();
  assertEquals((await inspectLock(on, "k")).remainingMs, 20_000);
  await lock.extend({ ttl: 40 });
  assertEquals((await inspectLock(on, "k")).remainingMs, 40_000);
  await assertRejects(() => lock.extend({ ttl: 0 }), RangeError, "ttl must be");
  const renewed = { ttl: 20, autoExtend: true };
  assertThrows(
    () => new DistributedLock(on, "k", "owner", renewed),
    TypeError,
    'unknown option "autoExtend"',
  );
});

test("a destructured method of a lock says to call it on the lock", async () => {
  await using lock = await acquireLock(memory(), "k");
  const { assertHeld, isAcquired, acquire, extend, release } = lock;
  for (const method of [assertHeld, isAcquired, acquire, extend, release]) {
    const advice = `call it on the lock, as in lock.${method.name}()`;
    await assertRejects(async () => await method(), TypeError, advice);
  }
});

test("a lock can have 20,000 keys, but no more", async () => {
  const keys = Array.from({ length: 20_001 }, (_, i) => `many:${i}`);
  await sendsNothing(() =>
    assertRefused(
      () => acquireLock(send, keys),
      RangeError,
      "Cannot acquire a lock: there must be at most 20000 keys, got 20001",
    )
  );
  const lock = await acquireLock(memory(), keys.slice(1));
  assertEquals([lock.keys.length, await lock.release()], [20_000, true]);
});

test("the error for a lost lock names the option that would have prevented the loss", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const unrenewed = await acquireLock(on, "a", { ttl: 1 });
  const limited = await acquireLock(on, "b", { maxHoldMs: 500 });
  await clock.advance(1_000);
  assertThrows(
    () => unrenewed.assertHeld(),
    Error,
    "raise ttl or set autoExtend",
  );
  assertThrows(() => limited.assertHeld(), Error, "maxHoldMs (500 ms)");
});
