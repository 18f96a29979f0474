/** Methods of providers and controllers that run under a lock. */
import {
  assert,
  assertEquals,
  assertRejects,
  assertStringIncludes,
  assertThrows,
} from "@std/assert";
import {
  type CallHandler,
  Controller,
  type ExecutionContext,
  Get,
  Header,
  HttpCode,
  Injectable,
  Module,
  Query,
  SetMetadata,
  UseGuards,
  UseInterceptors,
} from "@nestjs/common";
import { Test } from "@nestjs/testing";

import { inspectLock } from "@dreamer/utils/lock";
import { idOf, openTelemetry } from "../../tests/support/telemetry.ts";
import {
  after,
  test as watchedTest,
  timersEnd,
} from "../../tests/support/test.ts";
import {
  type DistributedLock,
  DistributedLockModule,
  getLockToken,
  HeldLock,
  InjectLock,
  LockNotAcquiredError,
  memory,
  redisMutexLockAdapter,
  useFakeLock,
  WithLock,
} from "../mod.ts";
import { decorate } from "./decorate.ts";
import { startApp } from "./http_app.ts";

after(timersEnd);

function test(name: string, fn: () => unknown): void {
  watchedTest(name, fn, {
    allowTimers: "they are checked after the last test",
  });
}

const here = memory();
const locks = DistributedLockModule.register({
  name: "redis",
  config: { client: here, lockPrefix: "app" },
  adapter: redisMutexLockAdapter,
});

const isLocked = async (resource: string) =>
  (await inspectLock(here, `app:lock-${resource}`)).held;

/** Has NestJS create an instance of `type`. */
async function create<T>(type: new () => T): Promise<T> {
  Injectable()(type);
  const module = { imports: [locks], providers: [type] };
  return (await Test.createTestingModule(module).compile()).get(type);
}

test("WithLock() locks the resource that the arguments name while the method runs", async () => {
  class Accounts {
    readonly fee = 1;
    async withdraw(userId: string, amount: number): Promise<number> {
      assert(await isLocked(`withdraw:${userId}`));
      assertEquals(await isLocked("withdraw:other"), false);
      return amount + this.fee;
    }
  }
  decorate(
    Accounts,
    "withdraw",
    WithLock("redis", (userId) => [["withdraw", userId]]),
  );
  const accounts = await create(Accounts);
  assertEquals(await accounts.withdraw("user1", 300), 301);
  assertEquals(await isLocked("withdraw:user1"), false);
});

test("with telemetry, a method of WithLock() runs inside the span of its hold", async () => {
  using spans = openTelemetry({ keyOf: (key) => key });
  class Accounts {
    withdraw(_userId: string): Promise<string | undefined> {
      return Promise.resolve(spans.activeId());
    }
  }
  decorate(
    Accounts,
    "withdraw",
    WithLock("redis", (userId) => [["withdraw", userId]]),
  );
  const inside = await (await create(Accounts)).withdraw("user1");
  const [hold] = spans.named("hold");
  assertEquals(spans.outcomes(""), ["acquired", "released"]);
  assertEquals(
    [inside, hold.attributes["lock.key"]],
    [idOf(hold), "app:lock-withdraw:user1"],
  );
});

/** Creates a service whose method runs until the test finishes it. */
function serviceWith(
  ...decorators: ReturnType<typeof WithLock<(id: string) => Promise<string>>>[]
) {
  class Service {
    readonly running = new Map<string, () => void>();
    async work(id: string): Promise<string> {
      await new Promise<void>((end) => this.running.set(id, end));
      return `done ${id}`;
    }
  }
  decorate(Service, "work", ...decorators);
  return create(Service);
}

test("WithLock() rejects immediately if the lock is taken", async () => {
  const service = await serviceWith(WithLock("redis", (id) => [["work", id]]));
  const first = service.work("a");
  while (!service.running.has("a")) await new Promise((go) => setTimeout(go));
  await assertRejects(() => service.work("a"), LockNotAcquiredError);
  service.running.get("a")!();
  assertEquals(await first, "done a");
});

test("WithLock({ ifTaken }) returns the result of ifTaken if the lock is taken", async () => {
  const service = await serviceWith(
    WithLock("redis", "work", { ifTaken: (id) => `not ${id}` }),
  );
  const first = service.work("a");
  while (!service.running.has("a")) await new Promise((go) => setTimeout(go));
  assertEquals(await service.work("b"), "not b");
  service.running.get("a")!();
  assertEquals(await first, "done a");
});

test("WithLock({ waitMs }) waits for a taken lock", async () => {
  const service = await serviceWith(
    WithLock("redis", "waited", { waitMs: 30_000, lockTimeout: 20_000 }),
  );
  const first = service.work("a");
  while (!service.running.has("a")) await new Promise((go) => setTimeout(go));
  const second = service.work("b");
  const { remainingMs = 0 } = await inspectLock(here, "app:lock-waited");
  assert(
    remainingMs > 10_000,
    `the lease should be lockTimeout: ${remainingMs} ms`,
  );
  service.running.get("a")!();
  assertEquals(await first, "done a");
  while (!service.running.has("b")) await new Promise((go) => setTimeout(go));
  service.running.get("b")!();
  assertEquals(await second, "done b");
});

test("WithLock({ ttlMs }) sets the lease, but not together with lockTimeout", async () => {
  const service = await serviceWith(
    WithLock("redis", "timed", { ttlMs: 90_000 }),
  );
  const working = service.work("a");
  while (!service.running.has("a")) await new Promise((go) => setTimeout(go));
  const { remainingMs = 0 } = await inspectLock(here, "app:lock-timed");
  assert(remainingMs > 60_000 && remainingMs <= 90_000, `${remainingMs} ms`);
  service.running.get("a")!();
  await working;
  const both = { ttlMs: 1_000, lockTimeout: 1_000 };
  assertThrows(() => WithLock("redis", "timed", both), TypeError, "not both");
});

test("WithLock() locks several resources, each given as a list of parts", async () => {
  class Accounts {
    transfer(from: string, to: string): Promise<boolean[]> {
      return Promise.all(
        [`account:${from}`, `account:${to}`, "account"].map(isLocked),
      );
    }
  }
  decorate(
    Accounts,
    "transfer",
    WithLock("redis", (from, to) => [["account", from], ["account", to]]),
  );
  const accounts = await create(Accounts);
  assertEquals(await accounts.transfer("a", "b"), [true, true, false]);
});

test("WithLock() refuses a flat array from a function, before it locks or runs anything", async () => {
  const calls: string[] = [];
  class Bookings {
    book(_seats: string[]): Promise<number> {
      return Promise.resolve(calls.push("book"));
    }
  }
  decorate(
    Bookings,
    "book",
    // @ts-expect-error: a flat array could mean one lock or several
    WithLock("flat", (seats) => seats, {
      ifTaken: () => calls.push("ifTaken"),
    }),
  );
  useFakeLock("flat").withLock = () => Promise.reject(new Error("locked"));
  const mixed = [["seat", "B1"], "seat:B2"] as string[];
  for (const seats of [["seat:B1", "seat:B2"], ["seat:B1"], mixed]) {
    const book = () => new Bookings().book(seats);
    const { message } = await assertRejects(book, TypeError, "book()");
    assertStringIncludes(message, '"seat:B1"');
    assertStringIncludes(message, '[["seat", a], ["seat", b]]');
  }
  await assertRejects(() => new Bookings().book([]), TypeError, "empty array");
  assertEquals(calls, []);
});

test("WithLock() refuses a constant flat array when it decorates the method", () => {
  class Reports {
    async write(): Promise<void> {}
  }
  assertThrows(
    // @ts-expect-error: a flat array could mean one lock or several
    () => decorate(Reports, "write", WithLock("redis", ["report", 7])),
    TypeError,
    "the resource of write() is a flat array",
  );
});

test("WithLock() gives a custom lock a string for one resource, and an array for several", async () => {
  const names: unknown[] = [];
  class Bookings {
    async book(..._seats: string[]): Promise<void> {}
  }
  decorate(
    Bookings,
    "book",
    WithLock("custom", (...seats) => seats.map((seat) => ["seat", seat])),
  );
  const custom = {
    withLock(name: unknown, fn: () => unknown) {
      names.push(name);
      return fn();
    },
  };
  const module = Test.createTestingModule({ providers: [Bookings] });
  const app = await module.useMocker(() => custom).compile();
  await app.get(Bookings).book("B1");
  await app.get(Bookings).book("B1", "B2");
  assertEquals(names, ["seat:B1", ["seat:B1", "seat:B2"]]);
});

test("ifTaken is not called if the method finds another lock taken", async () => {
  const refusal = new LockNotAcquiredError("other", "taken");
  class Service {
    work(): Promise<string> {
      return Promise.reject(refusal);
    }
  }
  decorate(Service, "work", WithLock("redis", "w", { ifTaken: () => "taken" }));
  const service = await create(Service);
  assertEquals(await service.work().catch((error) => error), refusal);
});

test("a missing or rounded part of a resource's name throws, so that callers don't share a lock by accident", async () => {
  class Service {
    work(..._: unknown[]): Promise<string> {
      return Promise.resolve("done");
    }
  }
  decorate(
    Service,
    "work",
    WithLock("redis", (...parts) => [parts as string[]]),
  );
  const service = await create(Service);
  assertEquals(await service.work("user", 7, 2n ** 64n), "done");
  for (const part of [undefined, null, "", NaN, { id: 7 }, 2 ** 53]) {
    await assertRejects(() => service.work("user", part), TypeError, "part 2");
  }
  await assertRejects(() => service.work(), TypeError, "no parts");
});

test("WithLock() refuses a generator, whose body would run after the release", () => {
  class Reports {
    *rows() {}
    async *pages() {}
  }
  for (const name of ["rows", "pages"] as const) {
    assertThrows(
      () => decorate(Reports, name, WithLock("redis", "a") as never),
      TypeError,
      `${name} must not be a generator`,
    );
  }
});

test("the injected withLock() refuses an async generator that takes its signal", async () => {
  const module = await Test.createTestingModule({ imports: [locks] }).compile();
  const lock = module.get<DistributedLock>(getLockToken("redis"));
  async function* pages(_signal: AbortSignal) {}
  await assertRejects(
    () => lock.withLock("pages", pages as never),
    TypeError,
    "generator",
  );
});

test("WithLock() refuses static methods, invalid options and objects that NestJS didn't create", async () => {
  class Service {
    static work = () => Promise.resolve();
    name = "service";
    work(): Promise<void> {
      return Promise.resolve();
    }
  }
  const descriptor = { value: Service.work };
  assertThrows(
    () => WithLock("redis", "a")(Service, "work", descriptor),
    TypeError,
    "work must be a method, and not a static one",
  );
  const bad = (options: object) => () => WithLock("redis", "a", options);
  assertThrows(bad({ wait: 1 }), TypeError, 'unknown option "wait"');
  assertThrows(bad({ waitMs: -1 }), TypeError, "waitMs must be");
  assertThrows(bad({ ifTaken: null }), TypeError, "ifTaken must be a function");
  decorate(Service, "work", WithLock("redis", "a"));
  await assertRejects(
    () => new Service().work(),
    TypeError,
    "the class that has work() must be instantiated by NestJS; in a unit " +
      'test, call useFakeLock("redis") first',
  );
});

test("a parameter with HeldLock() gets the signal and the fencing token", async () => {
  class Accounts {
    async withdraw(
      user: string,
      amount = 1,
      lock?: HeldLock,
    ): Promise<{ amount: number; token: number }> {
      assert(await isLocked(user));
      assertEquals(lock?.signal.aborted, false);
      return { amount, token: lock!.fencingToken! };
    }
    close(lock?: HeldLock): Promise<unknown> {
      return Promise.resolve(lock?.fencingToken);
    }
  }
  HeldLock()(Accounts.prototype, "withdraw", 2);
  HeldLock()(Accounts.prototype, "close", 0);
  const fencing = true;
  decorate(
    Accounts,
    "withdraw",
    WithLock("redis", (user) => [[user]], { fencing }),
  );
  decorate(Accounts, "close", WithLock("redis", "close"));
  const accounts = await create(Accounts);
  const [first, second] = [
    await accounts.withdraw("ann"),
    await accounts.withdraw("ann", 7),
  ];
  assertEquals([first.amount, second.amount], [1, 7]);
  assert(second.token > first.token);
  assertEquals(await accounts.close(), undefined);
  assertThrows(() => HeldLock()(Accounts, undefined, 0), TypeError, "methods");
});

test("WithLock({ fencing }) refuses an adapter that issues no fencing tokens", async () => {
  const lock = useFakeLock("own");
  const withLock = lock.withLock.bind(lock);
  lock.withLock = (name, fn) => withLock(name, (signal) => fn(signal));
  class Service {
    work(): Promise<string> {
      return Promise.resolve("done");
    }
  }
  decorate(Service, "work", WithLock("own", "a", { fencing: true }));
  await assertRejects(
    () => new Service().work(),
    TypeError,
    "does not issue fencing tokens",
  );
});

test("useFakeLock() lets WithLock() work on objects that a test creates", async () => {
  class Accounts {
    readonly #lock: DistributedLock;
    constructor(lock: DistributedLock) {
      this.#lock = lock;
    }
    withdraw(id: string): Promise<string> {
      return this.#lock.withLock(`more:${id}`, () => `done ${id}`);
    }
  }
  InjectLock("fake")(Accounts, undefined, 0);
  decorate(Accounts, "withdraw", WithLock("fake", (id) => [["withdraw", id]]));
  const lock = useFakeLock("fake");
  const accounts = new Accounts(lock);
  assertEquals(await accounts.withdraw("ann"), "done ann");
  await lock.lock("withdraw:ann");
  await assertRejects(() => accounts.withdraw("ann"), LockNotAcquiredError);
  assertEquals(await accounts.withdraw("bob"), "done bob");
  // Each call of useFakeLock() starts with nothing locked.
  assertEquals(
    await new Accounts(useFakeLock("fake")).withdraw("ann"),
    "done ann",
  );

  Injectable()(Accounts);
  const module = Test.createTestingModule({
    imports: [DistributedLockModule.register({
      name: "fake",
      config: { client: () => Promise.reject(new Error("used")) },
      adapter: redisMutexLockAdapter,
    })],
    providers: [Accounts],
  }).overrideProvider(getLockToken("fake")).useValue(useFakeLock("fake"));
  const app = await module.compile();
  assertEquals(await app.get(Accounts).withdraw("ann"), "done ann");
  await app.close();
});

/** Creates a service in a testing module that injects `mock` as the lock `name`. */
async function mockedService(name: string, mock: object) {
  class Service {
    runs = 0;
    work(): Promise<number> {
      return Promise.resolve(++this.runs);
    }
  }
  decorate(Service, "work", WithLock(name, "work"));
  const module = Test.createTestingModule({ providers: [Service] });
  return (await module.useMocker(() => mock).compile()).get(Service);
}

const MOCKS = {
  "an empty mock": {},
  "a mock that returns nothing": { withLock() {} },
  "a mock that returns a result": { withLock: () => Promise.resolve(7) },
};
for (const [name, mock] of Object.entries(MOCKS)) {
  test(`with ${name}, WithLock() uses the fake lock or rejects with advice`, async () => {
    const service = await mockedService(name, mock);
    const advice = `call useFakeLock("${name}")`;
    await assertRejects(() => service.work(), TypeError, advice);
    const lock = useFakeLock(name);
    assertEquals(await service.work(), 1);
    await lock.lock("work");
    await assertRejects(() => service.work(), LockNotAcquiredError);
  });
}

test("WithLock() prefers a stub that runs the method to the fake lock", async () => {
  await useFakeLock("stub").lock("work");
  const stub = { withLock: (_: string, fn: () => unknown) => fn() };
  const service = await mockedService("stub", stub);
  assertEquals(await service.work(), 1);
});

test("WithLock() checks the types of the resource, the result and the method", () => {
  class Service {
    work(_: string): Promise<number> {
      return Promise.resolve(1);
    }
    now(): number {
      return 1;
    }
  }
  decorate(Service, "work", WithLock("redis", (id) => id.toUpperCase()));
  // @ts-expect-error: the method has one parameter
  decorate(Service, "work", WithLock("redis", (_, more) => [["a", more]]));
  // @ts-expect-error: the method returns a number
  decorate(Service, "work", WithLock("redis", "a", { ifTaken: () => "b" }));
  // @ts-expect-error: the method doesn't return a promise
  decorate(Service, "now", WithLock("redis", "a"));
});

/** Returns one of each other kind of decorator that a handler can have. */
const others = () => [
  Get("/withdraw"),
  HttpCode(202),
  Header("X-Kind", "withdrawal"),
  SetMetadata("role", "owner"),
  UseGuards({
    canActivate: (context: ExecutionContext) =>
      Reflect.getMetadata("role", context.getHandler()) === "owner" &&
      context.getHandler().name === "withdraw" &&
      context.switchToHttp().getRequest().query.user !== "stranger",
  }),
  UseInterceptors({
    intercept: (context: ExecutionContext, next: CallHandler) => {
      context.switchToHttp().getResponse().setHeader("X-Intercepted", "yes");
      return next.handle();
    },
  }),
];

for (const where of ["above", "below"]) {
  test(`a controller keeps its other decorators ${where} WithLock()`, async () => {
    class Accounts {
      async withdraw(user: string): Promise<boolean> {
        return await isLocked(`withdraw:${user}`);
      }
    }
    Query("user")(Accounts.prototype, "withdraw", 0);
    const lock = WithLock<Accounts["withdraw"]>(
      "redis",
      (user) => [["withdraw", user]],
    );
    decorate(
      Accounts,
      "withdraw",
      ...where === "above" ? [...others(), lock] : [lock, ...others()],
    );
    Controller()(Accounts);
    class AppModule {}
    Module({ imports: [locks], controllers: [Accounts] })(AppModule);
    const { app, url } = await startApp(AppModule);
    try {
      const response = await fetch(`${url}/withdraw?user=me`);
      assertEquals(await response.json(), true);
      assertEquals(response.status, 202);
      assertEquals(response.headers.get("X-Kind"), "withdrawal");
      assertEquals(response.headers.get("X-Intercepted"), "yes");
      const refused = await fetch(`${url}/withdraw?user=stranger`);
      assertEquals(refused.status, 403);
      await refused.body?.cancel();
    } finally {
      await app.close();
    }
  });
}
