/** The error for an invalid argument says what was expected, and reveals no secret. */
import {
  assertEquals,
  assertMatch,
  assertRejects,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  fencedSet,
  once,
  redis,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import { test } from "../../support/test.ts";

/** Casts an invalid argument so that the type checker accepts it. */
const wrong = (value: unknown) => value as never;

const here = memory();
const client = () => Promise.resolve(null);
const three = () => [memory(), memory(), memory()];
class Redis {}

const cases: [what: string, call: () => unknown, message: RegExp][] = [
  [
    "memory() with an observer that is not a function",
    () => memory(wrong({ onEvent: 5 })),
    /onEvent must be a function, got 5$/,
  ],
  [
    "memory() with a misspelt option",
    () => memory(wrong({ onevent: () => {} })),
    /unknown option "onevent"; use onEvent$/,
  ],
  [
    "memory(null)",
    () => memory(wrong(null)),
    /options must be an object, got null$/,
  ],
  [
    "redis() with a misspelt option",
    () => redis(client, wrong({ observer: () => {} })),
    /unknown option "observer"; expected one of onEvent, label, warnings$/,
  ],
  [
    "redlock() with a misspelt option",
    () => redlock(three(), wrong({ serverTimeout: 5 })),
    /unknown option .*; use serverTimeoutMs, which is in milliseconds$/,
  ],
  [
    "new Lock()",
    () => new Lock(wrong(undefined)),
    /options must be an object, got undefined$/,
  ],
  [
    "new Lock() without a client",
    () => new Lock(wrong({ id: "report" })),
    /: redis must be a Redis client .*, got undefined$/,
  ],
  [
    "new Lock() without an id",
    () => new Lock(wrong({ redis: here })),
    /id must be a string, got undefined$/,
  ],
  [
    "new Debounce(null)",
    () => new Debounce(wrong(null)),
    /options must be an object, got null$/,
  ],
  [
    "new Redlock() with null for its options",
    () => new Redlock([here], wrong(null)),
    /^Invalid options: expected object, got object \(null\)$/,
  ],
  [
    "new RedisMutex() with a URL that contains a password",
    () => new RedisMutex(wrong("redis://:secret@localhost")),
    /options must be an object, got a string$/,
  ],
];

const rejected: [what: string, call: () => unknown, message: RegExp][] = [
  [
    "a class in place of a client",
    () => acquireLock(wrong(Redis), "key"),
    /, got a class$/,
  ],
  [
    "several clients",
    () => acquireLock(wrong(three()), "key"),
    /several servers to redlock\(\)\), got an array$/,
  ],
  [
    "a missing client in withLock()",
    () => withLock(wrong("key"), wrong(() => {}), wrong(undefined)),
    /the first argument must be a Redis client/,
  ],
  [
    "a missing client in once()",
    () => once(wrong("key"), wrong(() => {}), wrong(undefined), { keep: 0 }),
    /the first argument must be a Redis client/,
  ],
  [
    "an empty list of keys",
    () => acquireLock(here, []),
    /there must be at least one key, got an empty array$/,
  ],
  [
    "a fencing token of 0",
    () => fencedSet(here, "key", "value", 0),
    /fencingToken must be a positive safe integer, got 0$/,
  ],
  [
    "a ttl in place of the options",
    () => fencedSet(here, "key", "value", 1, wrong(60)),
    /options must be an object, got a number; write { ttl: 60 } for seconds/,
  ],
  [
    "a duration in place of the options",
    () => acquireLock(here, "key", wrong(Temporal.Duration.from("PT10M"))),
    /options must be an object, got an object \(Duration\); write { ttl }, with the number of seconds/,
  ],
  [
    "a deadline in place of the options",
    () => acquireLock(here, "key", wrong(new Date())),
    /options must be an object, got an object \(Date\); write { ttl }/,
  ],
];

for (const [what, call, message] of cases) {
  test(`${what} throws a TypeError that explains the mistake`, () => {
    assertMatch(assertThrows(call, TypeError).message, message);
  });
}

for (const [what, call, message] of rejected) {
  test(`the error for ${what} says what was expected`, async () => {
    const error = await assertRejects(async () => await call(), Error);
    assertMatch(error.message, message);
  });
}

test("the error for an invalid owner does not contain its value", async () => {
  const lock = new Lock({ id: "report", redis: redlock(three()) });
  for (
    const uuid of [["a secret"], { toString: () => "a secret" }].map(wrong)
  ) {
    const error = await assertRejects(() => lock.acquire({ uuid }), Error);
    assertEquals(error.message.includes("secret"), false);
  }
});

test("options may be an instance of a class, or the time that a scheduler passes to a bound withLock()", async () => {
  class Config {
    get [Symbol.toStringTag]() {
      return "Config";
    }
  }
  const job = withLock.bind(null, here, "key", () => "ran");
  for (const options of [new Config(), new Date()]) {
    assertEquals(await job(wrong(options)), "ran");
  }
});
