/** `runIdempotent()` runs work once for each caller and key, and gives retries its result. */
import { inspect } from "node:util";
import {
  assertEquals,
  assertMatch,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";
import { createHash } from "node:crypto";

import {
  acquireLock,
  forceRelease,
  forgetResult,
  inspectLock,
  LockBackendError,
  LockLostError,
  type LockTarget,
  once,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import {
  IdempotencyError,
  inspectIdempotent,
  runIdempotent,
  type RunIdempotentOptions,
} from "@dreamer/utils/lock/idempotency";
import { memory } from "@dreamer/utils/lock/memory";
import { resolveBackend } from "../../../src/api/connect.ts";
import { useBackends } from "../../support/backends.ts";
import { neverCalled, wrong } from "../../support/errors.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { lockOf } from "../../support/idempotent.ts";
import { assertPending } from "../../support/pending.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const { onEachBackend } = useBackends();

const call = <T>(
  on: LockTarget,
  key: unknown,
  work: () => T | Promise<T>,
  more: Partial<RunIdempotentOptions> = {},
) =>
  runIdempotent<unknown>(on, work, {
    caller: "ann",
    key: wrong(key),
    ...more,
  }) as Promise<T>;

const CODES: Record<number, string> = {
  400: "KEY_INVALID",
  409: "IN_PROGRESS",
  410: "RESPONSE_GONE",
  422: "KEY_REUSED",
  503: "UNAVAILABLE",
};

async function assertRefused(call: Promise<unknown>, status: number) {
  const error = await assertRejects(() => call, IdempotencyError);
  assertEquals(
    [error.status, error.statusCode, error.code, error.expose],
    [status, status, `IDEMPOTENCY_${CODES[status]}`, true],
  );
}

/** Returns work that runs until the test ends it. */
function slow() {
  let start = () => {};
  let finish = (_: string | Promise<string>) => {};
  const started = new Promise<void>((resolve) => start = resolve);
  const finished = new Promise<string>((resolve) => finish = resolve);
  return { work: () => (start(), finished), started, finish };
}

onEachBackend("a retry gets an equal result", async (here, there, key) => {
  const strings = ["", "7", "null", "30 €", "\uFEFFa", "\ud83d", "\0"];
  const results = [...strings, undefined, null, 0, false, [], { a: [1, "b"] }];
  for (const [at, result] of results.entries()) {
    assertStrictEquals(await call(here, `${key}:${at}`, () => result), result);
    assertEquals<unknown>(
      await call(there, `${key}:${at}`, neverCalled),
      result,
    );
  }
});

onEachBackend("another payload is refused", async (here, there, key) => {
  await call(here, key, () => "paid", { payload: ["pay", 30] });
  for (const payload of [["pay", 31], ["refund", 30], undefined]) {
    await assertRefused(call(there, key, neverCalled, { payload }), 422);
  }
  assertEquals(await call(there, key, () => "own", { caller: "bob" }), "own");
});

onEachBackend("a retry is refused or waits", async (here, there, key) => {
  const { work, started, finish } = slow();
  const first = call(here, key, work);
  await started;
  const waitMs = 20_000;
  const retries = [here, there].map((on) => call<string>(on, key, neverCalled));
  const changed = call(here, key, neverCalled, { waitMs, payload: 1 });
  const refused = assertRefused(changed, 422);
  for (const on of [here, there]) {
    await assertRefused(call(on, key, neverCalled, { waitMs: 0 }), 409);
  }
  await assertPending(Promise.race(retries));
  finish("paid");
  assertEquals(await Promise.all([first, ...retries]), Array(3).fill("paid"));
  await refused;
});

onEachBackend(
  "an error reaches only its own caller, and the retry runs the work",
  async (here, _, key) => {
    const { work, started, finish } = slow();
    const first = call(here, key, work);
    await started;
    const retry = call(here, key, () => "paid", { waitMs: 20_000 });
    await assertPending(retry);
    finish(Promise.reject(new Error("The client has left")));
    await assertRejects(() => first, Error, "The client has left");
    assertEquals(await retry, "paid");
  },
);

for (const options of [{ abortAfterMs: 0 }, undefined]) {
  onEachBackend(
    `work that outlasts releaseAll(${JSON.stringify(options)}) is stored`,
    async (here, there, key) => {
      const { work, started, finish } = slow();
      const first = call(here, key, work);
      await started;
      const retry = call<string>(there, key, neverCalled, { waitMs: 20_000 });
      const releasing = releaseAll(here, options);
      await assertPending(Promise.race([releasing, retry]));
      const late = call(here, `${key}:late`, neverCalled, { onError() {} });
      await assertRefused(late, 503);
      finish("paid");
      assertEquals([await first, await retry], ["paid", "paid"]);
      await releasing;
    },
  );
}

for (const [when, workMs] of [["before", 1_000], ["after", 10_000]] as const) {
  test(`work that finishes ${when} the abort of a shutdown is stored after an outage`, async () => {
    const clock = new FakeClock();
    const on = memory({ clock });
    const results = resolveBackend(on).results!;
    const write = results.write.bind(results);
    results.write = (claim, result) =>
      clock.now() < 60_000
        ? Promise.reject(
          new LockBackendError("k", "down", undefined, "LOADING"),
        )
        : write(claim, result);
    const work = () =>
      new Promise((paid) => clock.setTimer(() => paid("paid"), workMs));
    const paying = call(on, "k", work);
    await until(
      "the work has its lock",
      async () => (await inspectLock(on, lockOf("k"))).held,
    );
    const releasing = releaseAll(on);
    await clock.advance(65_000);
    await Promise.all([paying, releasing]);
    const { state } = await inspectIdempotent(on, { caller: "ann", key: "k" });
    assertEquals(state, "done");
  });
}

onEachBackend("a result outlasts a lost lock", async (here, there, key) => {
  const { work, started, finish } = slow();
  const options = { waitMs: 20_000, onError() {} };
  const first = call(here, key, work, options);
  await started;
  // This retry shares the run that loses its lock, so it has to try again.
  const retry = assertRefused(call(here, key, neverCalled, options), 503);
  await assertPending(retry);
  assertEquals(await forceRelease(there, lockOf(key)), true);
  finish("paid");
  assertEquals(await first, "paid");
  await retry;
  assertEquals<unknown>(await call(there, key, neverCalled), "paid");
});

onEachBackend(
  "only its own caller gets an unstorable result, and the work doesn't run again",
  async (here, there, key) => {
    const results = [{ at: new Date() }, { cents: 30n }, "x".repeat(1_000_001)];
    for (const [at, result] of results.entries()) {
      const errors: unknown[] = [];
      const onError = (error: unknown) => errors.push(error);
      const own = await call<unknown>(here, `${key}:${at}`, () => result, {
        onError,
      });
      assertStrictEquals(own, result);
      assertMatch(errors.join(), /^\w+Error: Cannot store the result/);
      await assertRefused(call(there, `${key}:${at}`, neverCalled), 410);
    }
  },
);

onEachBackend(
  "a key needn't fit into a header",
  async (here, there, caller) => {
    const long = "x".repeat(300);
    const keys = [
      "ä",
      "ö",
      `${long}1`,
      `${long}2`,
      '"Ann" <a>',
      "a\tb",
      "\ud83d",
      "\ud83e",
    ];
    for (const [at, key] of keys.entries()) {
      assertEquals(await call(here, key, () => at, { caller }), at);
      assertEquals<unknown>(
        await call(there, key, neverCalled, { caller }),
        at,
      );
    }
  },
);

test("the refusal of an inner call doesn't pass for that of the outer one", async () => {
  const on = memory();
  const error = await assertRejects(
    () => call(on, "k", () => call(on, "", neverCalled)),
    Error,
  );
  assertEquals(
    [error instanceof IdempotencyError, "status" in error],
    [false, false],
  );
  assertEquals(error.cause instanceof IdempotencyError, true);
});

onEachBackend("a missing or blank key gets 400", async (here) => {
  for (const key of [undefined, null, "", " ", '""', '" "', 2 ** 53, {}, 1.5]) {
    await assertRefused(call(here, key, neverCalled), 400);
  }
});

test("a key with a missing id gets 400, but what was stored under it can be looked up", async () => {
  const [on, key] = [memory(), "undefined"];
  const entry = {
    fingerprint: "",
    status: 200,
    headers: [],
    base64: btoa("7"),
  };
  await once(on, lockOf(key), () => entry, { keep: 60 });
  await assertRefused(call(on, key, neverCalled), 400);
  assertEquals(
    (await inspectIdempotent(on, { caller: "ann", key })).state,
    "done",
  );
});

test("a doubled header gets 400, but in quotes it is a key, and can be looked up", async () => {
  const on = memory();
  for (const key of ["k, k", "k, k, k", '"k", "k"']) {
    await assertRefused(call(on, key, neverCalled), 400);
  }
  for (const key of ['"k, k"', "7, 7", "New York, New York"]) {
    assertEquals(await call(on, key, () => key), key);
  }
  assertEquals(
    (await inspectIdempotent(on, { caller: "ann", key: "k, k" })).state,
    "done",
  );
});

onEachBackend(
  "each spelling of a key finds the same result",
  async (here, there, caller) => {
    for (const [first, ...others] of [[0, "0", 0n, '"0"'], ["ä", '"ä"']]) {
      await call(here, first, () => first === 0, { caller });
      for (const key of others) {
        assertEquals<unknown>(
          await call(there, key, neverCalled, { caller }),
          first === 0,
        );
      }
    }
  },
);

onEachBackend(
  "a payload that JSON can't show is a TypeError",
  async (here, _, key) => {
    const cycle: unknown[] = [];
    cycle.push(cycle);
    class Money {
      #cents = 30;
      currency = "EUR";
      get cents() {
        return this.#cents;
      }
    }
    class Token {
      #id = 7;
      matches(id: number) {
        return this.#id === id;
      }
    }
    class Order {
      cents = 30;
      get euros() {
        return this.cents / 100;
      }
    }
    class EmptyPatch {
      #check() {}
      validate() {
        this.#check();
      }
    }
    const parts = [
      new Money(),
      new Token(),
      new class extends Token {}(),
      new Map(),
      new Set(),
      new Blob(),
      30n,
      () => 30,
      Symbol(),
      cycle,
    ];
    for (const payload of [...parts, ...parts.map((part) => [{ part }])]) {
      await assertRejects(
        () => call(here, key, neverCalled, { payload }),
        TypeError,
      );
    }
    const payload = {
      at: new Date(0),
      note: undefined,
      all: [null, true, new Order(), new EmptyPatch()],
    };
    assertEquals(await call(here, key, () => "paid", { payload }), "paid");
  },
);

onEachBackend(
  "the work runs again if a retry takes its lost lock",
  async (here, there, key) => {
    const { work, started, finish } = slow();
    const first = call(here, key, work, { onError() {} });
    await started;
    await forceRelease(there, lockOf(key));
    assertEquals(await call(there, key, () => "second"), "second");
    finish("first");
    assertEquals(await first, "first");
    assertEquals<unknown>(await call(here, key, neverCalled), "second");
  },
);

onEachBackend(
  "a retry outwaits the lock of a dead process, and runs the work",
  async (here, there, key) => {
    // Nobody renews or releases this lock.
    const claim = { key: lockOf(key), owner: "dead", ttlMs: 200 };
    assertEquals((await resolveBackend(there).tryAcquire(claim)).granted, true);
    assertEquals(await call(here, key, () => "paid"), "paid");
  },
);

onEachBackend(
  "the work runs again if the server has lost the result",
  async (here, there, key) => {
    await call(here, key, () => "first");
    assertEquals(await forgetResult(there, lockOf(key)), true);
    assertEquals(await call(there, key, () => "second"), "second");
  },
);

onEachBackend(
  "after keep, the work runs again instead of a replay, 410 or 422",
  async (here, there, key) => {
    const calls = [
      ["first", 30],
      [new Date(), 30],
      ["changed", 31],
      ["same", 31],
    ];
    for (const [at, [result, payload]] of calls.entries()) {
      const on = at % 2 === 0 ? here : there;
      assertStrictEquals(
        await call(on, key, () => result, { payload, keepMs: 5, onError() {} }),
        result,
      );
      await until(
        "keep has ended",
        async () => !(await inspectLock(on, lockOf(key))).resultMs,
      );
    }
  },
);

test("if waitUntil throws, the call rejects without starting its work", async () => {
  const on = memory();
  const waitUntil = () => {
    throw new TypeError("Illegal invocation");
  };
  await assertRejects(
    () => call(on, "k", () => "first", { waitUntil }),
    TypeError,
    "Illegal invocation",
  );
  assertEquals(await call(on, "k", () => "retry"), "retry");
});

test("a result is kept for a day, or for keep or keepMs", async () => {
  const cases = [
    [{}, 86_400_000],
    [{ keep: 7 }, 7_000],
    [{ keepMs: 7 }, 7],
  ] as const;
  for (const [options, ms] of cases) {
    const on = memory({ clock: new FakeClock() });
    await call(on, "k", () => "paid", options);
    assertEquals((await inspectLock(on, lockOf("k"))).resultMs, ms);
  }
});

test("by default, a retry waits for twice ttl", async () => {
  for (const [options, ms] of [[{}, 360_000], [{ ttl: 5 }, 10_000]] as const) {
    const clock = new FakeClock();
    const on = memory({ clock });
    await acquireLock(on, lockOf("k"), { ttl: 600 });
    const refused = assertRefused(call(on, "k", neverCalled, options), 409);
    await until(
      "it waits",
      async () => (await inspectLock(on, lockOf("k"))).waiting,
    );
    await clock.advance(ms - 2_000);
    await assertPending(refused);
    await Promise.all([refused, clock.advance(3_000)]);
  }
});

test("a result of exactly 1 MB is stored", async () => {
  const [on, result] = [memory(), "x".repeat(1_000_000)];
  await call(on, "k", () => result);
  assertEquals(
    (await call<string>(on, "k", neverCalled)).length,
    result.length,
  );
});

test("a key that no header could carry is stored as the hash of its JSON", async () => {
  const on = memory();
  await call(on, "ä", () => "paid");
  const hash = createHash("sha256").update('"ä"').digest("hex");
  assertEquals(await forgetResult(on, `${lockOf("")}#${hash}`), true);
});

test("text that 0.8.0 stored without a type, as it does under Bun, is replayed", async () => {
  const on = memory();
  const fingerprint = createHash("sha256").update('["POST","/"]').digest("hex");
  const entry = { fingerprint, status: 200, headers: [], base64: btoa("7") };
  await once(on, lockOf("k"), () => entry, { keep: 60 });
  assertEquals<unknown>(await call(on, "k", neverCalled), "7");
});

test("a bad argument is a TypeError or a RangeError", async () => {
  const mistakes = [
    [{ caller: undefined }, TypeError],
    [{ caller: "user:[object Promise]" }, TypeError],
    [{ caller: false }, TypeError],
    [{ caller: () => "ann" }, TypeError],
    [{ keep: () => 60 }, TypeError],
    [{ keep: 1, keepMs: 1 }, TypeError],
    [{ required: false }, TypeError],
    [{ onError: "log" }, TypeError],
    [{ keep: 0 }, RangeError],
    [{ keepMs: 0 }, RangeError],
    [{ waitMs: -1 }, RangeError],
    [{ ttl: 3_600 }, RangeError],
  ] as const;
  for (const [more, type] of mistakes) {
    await assertRejects(
      () => call(memory(), "k", neverCalled, wrong(more)),
      type,
    );
  }
  await assertRejects(
    () => call(memory(), "k", wrong("pay")),
    TypeError,
    "work must be",
  );
  const quorum = redlock([memory(), memory(), memory()]);
  await assertRejects(
    () => call(quorum, "k", neverCalled),
    TypeError,
    "idempotently",
  );
});

test("work whose withLock() returned after a loss runs again, and its error has the result", async () => {
  const on = memory();
  const credit = () =>
    withLock(on, "account", async () => {
      await forceRelease(on, "account");
      return crypto.randomUUID();
    });
  const loss = await assertRejects(() => call(on, 1, credit), LockLostError);
  const result = String(loss.getResult());
  assertEquals([loss.hasReturned, result.length], [true, 36]);
  const logs = inspect(loss, { showHidden: true, getters: true }) +
    JSON.stringify(loss, Object.getOwnPropertyNames(loss));
  assertEquals(logs.includes(result), false);
  assertEquals(await call(on, 1, () => "again"), "again");
});

test("the error of a withLock() that threw after a loss has no result", async () => {
  const on = memory();
  const credit = () =>
    withLock(on, "account", async (lock) => {
      await forceRelease(on, "account");
      await lock.extend();
    });
  const loss = await assertRejects(() => call(on, 1, credit), LockLostError);
  assertEquals([loss.hasReturned, loss.getResult()], [false, undefined]);
});

test("the check of a payload calls none of its getters", async () => {
  class Basket {
    prices = [9, 1];
    get cheapest() {
      return this.prices.sort()[0];
    }
  }
  const payload = new Basket();
  const first = () => payload.prices[0];
  assertEquals(await call(memory(), "k", first, { payload }), 9);
});

test("a payload may cache in a private field, or repeat it in a public one", async () => {
  class Order {
    #total: number | undefined;
    prices = [9, 1];
    get total() {
      return this.#total ??= this.prices[0] + this.prices[1];
    }
    clear() {
      this.#total = undefined;
    }
  }
  class Money {
    #cents = 5;
    constructor() {
      Object.defineProperty(this, "cents", { value: 5, enumerable: true });
    }
    get cents() {
      return this.#cents;
    }
  }
  const payload = [new Order(), new Money()];
  assertEquals(await call(memory(), "k", () => "paid", { payload }), "paid");
});

test("a payload is refused if a getter assigns a private field that is no mere cache", async () => {
  const members = [
    "#cents = 5; #text; get text() { return this.#text ??= this.#cents + this.unit; }",
    "#items; get items() { return this.#items ??= []; }",
    "#items; get items() { return this.#items ??= [this.unit]; }",
    "#lines; get lines() { return this.#lines ??= new Set(this.unit); }",
    "#sum; get sum() { return this.#sum ??= this.unit; } static set(to, it) { to.#sum = it; }",
    "#sum; get sum() { return this.#sum ??= this.unit; } set sum(it) { this.#sum = it; }",
  ];
  for (const member of members) {
    const payload = new Function(
      `return new class { unit = "EUR"; ${member} }`,
    )();
    const paying = () => call(memory(), "k", neverCalled, { payload });
    await assertRejects(paying, TypeError, "private fields");
  }
});

test("a payload may cache in a private field that was compiled for an older target", async () => {
  const getters = [
    '__classPrivateFieldSet(this, _total, __classPrivateFieldGet(this, _total, "f") ?? this.prices[0], "f")',
    "__privateGet(this, _total) ?? __privateSet(this, _total, this.prices[0])",
    "_class_private_field_get(this, _total) ?? _class_private_field_set(this, _total, this.prices[0])",
  ];
  for (const getter of getters) {
    const payload = new Function(
      `return new class { prices = [5]; get total() { return ${getter}; } }`,
    )();
    assertEquals(await call(memory(), "k", () => "paid", { payload }), "paid");
  }
});

test("a payload is refused if its private field was compiled for an older target", async () => {
  const getters = [
    '__classPrivateFieldGet(this, _Money_cents, "f")',
    '(0, tslib_1.__classPrivateFieldGet)(this, _Money_cents, "f")',
    "__privateGet(this, _cents)",
    "_class_private_field_get(this, _cents)",
    "_class_private_field_get._(this, _cents)",
  ];
  for (const getter of getters) {
    const payload = new Function(
      `return new class { unit = "EUR"; get cents() { return ${getter}; } }`,
    )();
    const paying = () => call(memory(), "k", neverCalled, { payload });
    await assertRejects(paying, TypeError, "private fields");
  }
});

test("a compiled payload is refused if its class only writes its private field", async () => {
  const writes = [
    '__classPrivateFieldSet(this, _Money_cents, cents, "f")',
    "__privateSet(this, _cents, cents)",
    "_class_private_field_set(this, _cents, cents)",
  ];
  for (const write of writes) {
    const payload = new Function(
      `return new class { set(cents) { ${write}; } }`,
    )();
    const paying = () => call(memory(), "k", neverCalled, { payload });
    await assertRejects(paying, TypeError, "private fields");
  }
});

test("a payload may read a private constant of its class, also when compiled", async () => {
  const payload = new Function(`return new class Sale {
    net = 5;
    get tax() { return this.net * __privateGet(Sale, _RATE); }
  }`)();
  assertEquals(await call(memory(), "k", () => "paid", { payload }), "paid");
});
