/** Anything but a client or a backend is refused, with a message that says what to pass. */
import { assert, assertEquals, assertRejects, assertThrows } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  type LockTarget,
  redis,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import {
  assertNoSecrets,
  caught,
  neverCalled,
  wrong,
} from "../../support/errors.ts";
import { test } from "../../support/test.ts";

/** A client that must get no command. */
const send = () => neverCalled();

/** Values that someone might mistake for a client, and how the error describes each. */
const noClients: [what: string, on: () => unknown, value: string][] = [
  ["undefined", () => undefined, "undefined"],
  ["null", () => null, "null"],
  [
    "a URL",
    () => "redis://user:s3cret@cache.example:6379/0",
    "a string",
  ],
  ["an empty URL", () => "", "an empty string"],
  ["a URL object", () => new URL("redis://:s3cret@cache"), "an object (URL)"],
  [
    "the options of a client",
    () => ({ url: "redis://:s3cret@cache" }),
    "an object",
  ],
  ["an empty object", () => ({}), "an object"],
  ["an object without a prototype", () => Object.create(null), "an object"],
  ["a list of clients", () => [send], "an array"],
  [
    "the promise of a client",
    () => Promise.resolve(send),
    "an object (Promise)",
  ],
  ["the class of a client", () => class Redis {}, "a class"],
  ["a Map, which has set and get", () => new Map(), "an object (Map)"],
  [
    "an Upstash client",
    () => new FakeClient("createScript"),
    "an object (FakeClient)",
  ],
  [
    "a GLIDE client",
    () => new FakeClient("customCommand"),
    "an object (FakeClient)",
  ],
  ["a client of Bun", () => new FakeClient("send"), "an object (FakeClient)"],
  [
    "a node-redis client that replies through callbacks",
    () =>
      Object.assign(new FakeClient("evalSha"), {
        isOpen: true,
        options: { legacyMode: true },
      }),
    "an object (FakeClient)",
  ],
];

/**
 * A client that has the usual methods, but expects other arguments. `own` identifies its library.
 */
class FakeClient {
  [own: string]: unknown;

  constructor(own: string) {
    for (const name of [own, "set", "get", "del", "eval", "evalsha"]) {
      this[name] = () => {
        throw new Error("It was called");
      };
    }
  }
}

for (const [what, on, value] of noClients) {
  test(`${what} is refused in place of a client`, async () => {
    const target = wrong(on());
    const doings = [
      () => acquireLock(target, "errors:k"),
      () => withLock(target, "errors:k", neverCalled),
      () => new DistributedLock(target, "errors:k", "owner", 10),
    ];
    for (const doing of doings) {
      const error = await caught(doing);
      assertEquals(error.constructor, TypeError);
      assert(error.message.startsWith("Cannot use this client: the first"));
      assert(error.message.endsWith(`, got ${value}`));
      assertNoSecrets(error, "cache");
    }
  });
}

test("a backend factory is refused in place of a backend", async () => {
  const makers = [memory, redis, redlock] as unknown as LockTarget[];
  for (const on of makers) {
    for (const options of [{}, { waitMs: 1_000 }, { fencing: true }]) {
      await assertRejects(
        () => acquireLock(on, "k", options),
        TypeError,
        "the first argument must be a backend, such as memory(), got the function itself; call it",
      );
    }
    await assertRejects(
      () => inspectLock(on, "k"),
      TypeError,
      "the first argument must be",
    );
  }
});

test("a function that returns a client is refused, with advice to pass the client", async () => {
  for (const client of [{ set() {}, eval() {} }, { send() {} }, memory()]) {
    for (const getter of [() => client, () => Promise.resolve(client)]) {
      const on = getter as unknown as LockTarget;
      const advice = "pass the client itself, got a function that returns it";
      for (const options of [{}, { waitMs: 1_000 }, { fencing: true }]) {
        await assertRejects(
          () => acquireLock(on, "k", options),
          TypeError,
          advice,
        );
      }
      await assertRejects(() => inspectLock(on, "k"), TypeError, advice);
    }
  }
});

test("the error for Prisma 7 in place of a client says to pass its pool", async () => {
  const ADVICE = "an ORM can't hold locks, so pass its pg or postgres.js pool";
  const prisma = { $transaction: neverCalled };
  await assertRejects(() => acquireLock(wrong(prisma), "k"), TypeError, ADVICE);
  assertThrows(() => postgres(wrong(prisma)), TypeError, ADVICE);
});

test("redis() and memory() check their arguments immediately", () => {
  assertThrows(
    () => redis(wrong(memory())),
    TypeError,
    "client must be a client, got a backend",
  );
  assertThrows(
    () => memory({ clock: wrong(Date) }),
    TypeError,
    "clock.wall must be a function, got undefined",
  );
});
