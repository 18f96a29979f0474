/**
 * `DistributedLockModule` in real applications: the examples of the original library, on `memory()`
 * and on Redis, and the errors for a wrong configuration.
 *
 * Decorators are called as functions, because the tests run without a build.
 */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertNotStrictEquals,
  assertRejects,
  assertStrictEquals,
  assertStringIncludes,
  assertThrows,
} from "@std/assert";
import {
  type DynamicModule,
  Injectable,
  Module,
  Optional,
} from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { Test } from "@nestjs/testing";
import { Redis } from "ioredis";

import { inspectLock, type LockTarget } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import {
  DistributedLock,
  type LockedFunction,
  type LockReturnValue,
  RedisMutex,
  redisMutexLockAdapter,
  type RedisMutexLockOptions,
} from "@dreamer/utils/lock/redis-mutex";
import { useRedis } from "../../tests/support/servers.ts";
import { test as watchedTest } from "../../tests/support/test.ts";
import { until } from "../../tests/support/time/until.ts";
import {
  connectTo,
  DistributedLockModule,
  getLockToken,
  InjectLock,
  LockBackendError,
  LockLostError,
  LockNotAcquiredError,
} from "../mod.ts";

const server = useRedis();

/** A test whose leftover timers are checked only at the end of this file. */
function test(name: string, fn: () => unknown): void {
  watchedTest(name, fn, {
    allowTimers: "they are checked after the last test",
  });
}

/** Returns the config of the original examples, with another client. */
const configOf = (
  client: RedisMutexLockOptions["client"],
  lockPrefix = "redis",
): RedisMutexLockOptions => ({
  lockPrefix,
  client,
  retryOptions: {},
  lockTimeout: 10_000,
  fifo: true,
});

/** Registers a test twice: on `memory()`, and on connections that the module opens. */
function both(
  sentence: string,
  fn: (
    client: () => RedisMutexLockOptions["client"],
    on: LockTarget,
  ) => unknown,
): void {
  test(`memory: ${sentence}`, async () => {
    const here = memory();
    await fn(() => here, here);
  });
  test(`ioredis: ${sentence}`, async () => {
    const on = new Redis(server.url);
    try {
      await fn(() => ({ host: server.host, port: server.port, Redis }), on);
      await until(
        "only the test's connection is open",
        async () => await connections() === 1,
      );
    } finally {
      on.disconnect();
    }
  });
}

/** Counts the server's connections, except for the one that sends this command. */
async function connections(): Promise<number> {
  const list = String(await server.command("CLIENT", "LIST"));
  return list.split("\n").filter((line) =>
    line !== "" && !line.includes("cmd=client")
  ).length;
}

class MyService {
  readonly #redisLock: DistributedLock;
  constructor(redisLock: DistributedLock) {
    this.#redisLock = redisLock;
  }

  async myMethod(on: LockTarget, key: string) {
    return await this.#redisLock.withLock("my-resource", async () => {
      // Perform critical operations
      await new Promise((resolve) => setTimeout(resolve, 20));
      return (await inspectLock(on, key)).held;
    });
  }
}
Injectable()(MyService);
InjectLock("redis")(MyService, undefined, 0);

/** Starts an application with these modules, runs `fn`, and closes the application. */
async function inApp(
  imports: DynamicModule[],
  fn: (get: (token: unknown) => DistributedLock & MyService) => unknown,
  providers: (new (lock: DistributedLock) => MyService)[] = [],
): Promise<void> {
  class AppModule {}
  Module({ imports, providers })(AppModule);
  const app = await NestFactory.createApplicationContext(AppModule, {
    logger: false,
    abortOnError: false,
  });
  try {
    await fn((token) => app.get(token as string));
  } finally {
    await app.close();
  }
}

both("example: register, and inject into a service", async (client, on) => {
  const imports = [
    DistributedLockModule.register([
      {
        config: configOf(client()),
        adapter: redisMutexLockAdapter,
        name: "redis",
      },
    ]),
  ];
  await inApp(imports, async (get) => {
    const key = "redis:lock-my-resource";
    assert(await get(MyService).myMethod(on, key));
    assertEquals((await inspectLock(on, key)).held, false);
    assertInstanceOf(get(getLockToken("redis")), RedisMutex);
  }, [MyService]);
});

both("example: inherit", async (client, on) => {
  const imports = [
    DistributedLockModule.register([
      {
        config: configOf(client()),
        adapter: redisMutexLockAdapter,
        name: "redis",
      },
    ]),
    DistributedLockModule.inherit([
      {
        config: { lockPrefix: "special", lockTimeout: 60_000 },
        name: "redis2",
        inheritFrom: "redis",
      },
    ]),
  ];
  await inApp(imports, async (get) => {
    const lock = get(getLockToken("redis2"));
    assertNotStrictEquals(lock, get(getLockToken("redis")));
    const { unlock } = await lock.lock("a");
    const { held, remainingMs = 0 } = await inspectLock(on, "special:lock-a");
    assert(
      held && remainingMs > 10_000 && remainingMs <= 60_000,
      `${remainingMs} ms`,
    );
    await unlock();
  });
});

both("example: register asynchronously", async (client, on) => {
  const imports = [
    DistributedLockModule.registerAsync([
      {
        name: "redis",
        // deno-lint-ignore require-await
        useFactory: async () => {
          return { config: configOf(client()), adapter: redisMutexLockAdapter };
        },
      },
    ]),
  ];
  await inApp(imports, async (get) => {
    assert(await get(MyService).myMethod(on, "redis:lock-my-resource"));
  }, [MyService]);
});

both("example: register two locks asynchronously", async (client, on) => {
  const imports = [
    DistributedLockModule.registerAsync([
      {
        name: "redis",
        // deno-lint-ignore require-await
        useFactory: async () => {
          return { config: configOf(client()), adapter: redisMutexLockAdapter };
        },
      },
      {
        name: "redis2",
        // deno-lint-ignore require-await
        useFactory: async () => {
          return {
            config: { ...configOf(client(), "redis2"), fifo: false },
            adapter: redisMutexLockAdapter,
          };
        },
      },
    ]),
  ];
  await inApp(imports, async (get) => {
    const first = await get(getLockToken("redis")).lock("a");
    const second = await get(getLockToken("redis2")).lock("a");
    assert((await inspectLock(on, "redis:lock-a")).held);
    assert((await inspectLock(on, "redis2:lock-a")).held);
    await first.unlock();
    await second.unlock();
  }, [MyService]);
});

test("with connectTo() as the client, a testing module sees an outage, a loss and another process", async () => {
  const locks = memory();
  const [client, other] = [connectTo(locks), connectTo(locks)];
  const start = (client: LockTarget) =>
    Test.createTestingModule({
      imports: [DistributedLockModule.register({
        name: "redis",
        config: { ...configOf(client), retryOptions: { retries: 0 } },
        adapter: redisMutexLockAdapter,
      })],
      providers: [MyService],
    }).compile();
  await using apps = new AsyncDisposableStack();
  const app = apps.adopt(await start(client), (it) => it.close());
  const otherApp = apps.adopt(await start(other), (it) => it.close());
  const key = "redis:lock-my-resource";
  const work = () => app.get(MyService).myMethod(locks, key);
  const mutex = app.get<RedisMutex>(getLockToken("redis"));

  client.goOffline();
  await assertRejects(work, LockBackendError);
  assert(await otherApp.get(MyService).myMethod(locks, key));
  client.goOnline();
  assert(await work());

  await assertRejects(
    () => mutex.withLock("my-resource", () => client.loseLock(key)),
    LockLostError,
  );

  await otherApp.get<RedisMutex>(getLockToken("redis")).withLock(
    "my-resource",
    () => assertRejects(work, LockNotAcquiredError),
  );
});

test("useFactory can inject providers from the modules in imports", async () => {
  class Settings {
    readonly lockPrefix = "from-settings";
  }
  class SettingsModule {}
  Module({ providers: [Settings], exports: [Settings] })(SettingsModule);
  const here = memory();
  const imports = [
    DistributedLockModule.registerAsync({
      imports: [SettingsModule],
      inject: [Settings, { token: "nobody has this", optional: true }],
      useFactory: ({ lockPrefix }: Settings, other?: unknown) => ({
        config: { client: here, lockPrefix: `${lockPrefix}-${other}` },
        adapter: redisMutexLockAdapter,
      }),
    }),
  ];
  await inApp(imports, async (get) => {
    await get(DistributedLock).lock("a");
    const key = "from-settings-undefined:lock-a";
    assert((await inspectLock(here, key)).held);
  });
});

test("a lock without a name is called root, and any module can inject it by token or class", async () => {
  const here = memory();
  class Feature {
    readonly lock: DistributedLock;
    constructor(lock: DistributedLock) {
      this.lock = lock;
    }
  }
  Injectable()(Feature);
  InjectLock()(Feature, undefined, 0);
  class FeatureModule {}
  Module({ providers: [Feature], exports: [Feature] })(FeatureModule);
  let made = 0;
  const imports = [
    { module: FeatureModule },
    DistributedLockModule.register({
      config: { client: here },
      adapter: (config) => (made++, redisMutexLockAdapter(config)),
    }),
    DistributedLockModule.inherit({ name: "other", config: { fifo: true } }),
  ];
  const app = await Test.createTestingModule({ imports }).compile();
  const root = app.get(DistributedLock as never);
  assertStrictEquals(app.get(getLockToken()), root);
  assertStrictEquals(app.get(getLockToken("root")), root);
  assertStrictEquals((app.get(Feature) as Feature).lock, root);
  assertEquals(made, 2, "the adapter should run once for each lock");
  await app.close();
});

test("a lock can inherit from an asynchronous lock, and from one that also inherits", async () => {
  const seen: unknown[] = [];
  const adapter = (config: { a: number; b: number }) => {
    seen.push(config);
    return redisMutexLockAdapter({ client: memory() });
  };
  type Config = { a: number; b: number };
  const imports = [
    DistributedLockModule.inherit<Config>([
      { name: "c", inheritFrom: "b", config: { b: 3 } },
      { name: "b", inheritFrom: "a", config: { b: 2 } },
    ]),
    DistributedLockModule.registerAsync<Config>({
      name: "a",
      useFactory: async () => {
        await new Promise((go) => setTimeout(go, 5));
        return { config: { a: 1, b: 1 }, adapter };
      },
    }),
  ];
  await inApp(imports, () => {
    assertEquals(seen.map((config) => (config as Config).b).sort(), [1, 2, 3]);
    assert(seen.every((config) => (config as Config).a === 1));
  });
});

test("closing the application closes only the connections that its locks opened", async () => {
  const own = new Redis(server.url);
  await own.ping();
  const open = await connections();
  const imports = [
    DistributedLockModule.register([
      {
        name: "own",
        config: { client: server.url },
        adapter: redisMutexLockAdapter,
      },
      {
        name: "given",
        config: { client: own },
        adapter: redisMutexLockAdapter,
      },
    ]),
    DistributedLockModule.inherit<RedisMutexLockOptions>({
      name: "heir",
      inheritFrom: "own",
    }),
  ];
  await inApp(imports, async (get) => {
    for (const name of ["own", "given", "heir"]) {
      await (await get(getLockToken(name)).lock(name)).unlock();
    }
    assertEquals(await connections(), open + 2);
  });
  await until(
    "both connections are closed",
    async () => await connections() === open,
  );
  assertEquals(await own.ping(), "PONG");
  own.disconnect();
});

test("a custom lock class doesn't need a close() method", async () => {
  class Fake extends DistributedLock {
    lock(): Promise<LockReturnValue> {
      return Promise.reject(new Error("no"));
    }
    async withLock<R>(_: string | string[], fn: LockedFunction<R>): Promise<R> {
      return await fn(new AbortController().signal);
    }
    checkLock(): Promise<void> {
      return Promise.resolve();
    }
  }
  const imports = [
    DistributedLockModule.register({ config: {}, adapter: () => new Fake() }),
    { module: DistributedLockModule },
  ];
  await inApp(imports, async (get) => {
    assertEquals(await get(DistributedLock).withLock("a", () => 1), 1);
  });
});

test("a shutdown doesn't cancel a call that a custom lock has refused synchronously", async () => {
  let callSignal: AbortSignal | undefined;
  class Refusing extends DistributedLock {
    lock = () => Promise.reject(new Error("unused"));
    checkLock = () => Promise.resolve();
    withLock(
      _: unknown,
      __: unknown,
      options?: { signal?: AbortSignal },
    ): never {
      callSignal = options?.signal;
      throw new RangeError("refused");
    }
  }
  const adapter = () => new Refusing();
  const imports = [DistributedLockModule.register({ config: {}, adapter })];
  await inApp(imports, async (get) => {
    const call = () => get(DistributedLock).withLock("a", () => 1);
    await assertRejects(call, RangeError, "refused");
  });
  assertEquals(callSignal?.aborted, false);
});

/** Returns the message of the error that stops the application from starting. */
async function startupError(
  imports: DynamicModule[],
  providers: (new (lock: DistributedLock) => MyService)[] = [],
): Promise<string> {
  const error = await assertRejects(() => inApp(imports, () => {}, providers));
  return (error as Error).message;
}

const GOOD = {
  config: { client: memory() },
  adapter: redisMutexLockAdapter,
};

test("injecting an unregistered lock fails with a list of the registered ones", async () => {
  const imports = [DistributedLockModule.register({ ...GOOD, name: "other" })];
  class Unlucky extends MyService {}
  Injectable()(Unlucky);
  InjectLock("nosuch")(Unlucky, undefined, 0);
  const message = await startupError(imports, [Unlucky]);
  const start = 'Cannot create Unlucky: no lock named "nosuch" is registered; ';
  assertStringIncludes(message, `${start}the registered locks are `);
  assertStringIncludes(message.slice(start.length), "other");
  // An application that doesn't inject the missing lock still starts.
  await inApp(imports, () => {});
});

test("@Optional() injects undefined for an unregistered lock", async () => {
  const imports = [DistributedLockModule.register({ ...GOOD, name: "other" })];
  class Hopeful {
    readonly lock: unknown;
    property: unknown;
    constructor(lock: unknown) {
      this.lock = lock;
    }
  }
  Injectable()(Hopeful);
  InjectLock("maybe")(Hopeful, undefined, 0);
  Optional()(Hopeful, undefined, 0);
  InjectLock("maybe")(Hopeful.prototype, "property");
  Optional()(Hopeful.prototype, "property");
  // This class requires the lock, but it isn't part of the application.
  class Strict extends MyService {}
  InjectLock("maybe")(Strict, undefined, 0);
  const module = { imports, providers: [Hopeful] };
  const app = await Test.createTestingModule(module).compile();
  const { lock, property } = app.get(Hopeful);
  assertEquals([lock, property], [undefined, undefined]);
});

test("your own global module can provide a lock under getLockToken()", async () => {
  class OwnLocks {}
  const provide = getLockToken("own");
  const own = {
    module: OwnLocks,
    global: true,
    providers: [{ provide, useValue: "a lock" }],
    exports: [provide],
  };
  class Feature {
    lock: unknown;
  }
  Injectable()(Feature);
  InjectLock("own")(Feature.prototype, "lock");
  class FeatureModule {}
  Module({ providers: [Feature] })(FeatureModule);
  const imports = [DistributedLockModule.register(GOOD), own, FeatureModule];
  const app = await Test.createTestingModule({ imports }).compile();
  assertEquals(app.get(Feature, { strict: false }).lock, "a lock");
});

test("inheriting from an unregistered lock fails at startup, and names both locks", async () => {
  const { inherit, register } = DistributedLockModule;
  assertStringIncludes(
    await startupError([
      register({ ...GOOD, name: "redis" }),
      inherit({ name: "redis2", inheritFrom: "redis1" }),
    ]),
    'Cannot provide the lock "redis2", which inherits from "redis1": ' +
      'no lock named "redis1" is registered; the registered locks are ',
  );
});

test("startup fails with a factory's own error, even if other locks inherit from it", async () => {
  const failing = DistributedLockModule.registerAsync({
    name: "redis",
    useFactory: () => Promise.reject(new Error("no such secret")),
  });
  assertEquals(await startupError([failing]), "no such secret");
  const heir = DistributedLockModule.inherit({
    name: "heir",
    inheritFrom: "redis",
  });
  assertEquals(await startupError([failing, heir]), "no such secret");
  assertEquals(await startupError([heir, failing]), "no such secret");
});

test("an invalid registration is refused with an error that names the problem", async () => {
  const { register, registerAsync, inherit } = DistributedLockModule;
  const bad = (value: unknown) => value as typeof GOOD;
  assertThrows(
    () => register(bad({ name: "redis", config: {} })),
    TypeError,
    'Cannot provide the lock "redis": adapter must be a function',
  );
  for (const nothing of [undefined, null, "redis"]) {
    const text = "Cannot provide a lock: its registration must be an object";
    for (const given of [nothing, [nothing, GOOD]]) {
      assertThrows(() => register(bad(given)), TypeError, text);
      const asynchronous = () => registerAsync(bad(given) as never);
      assertThrows(asynchronous, TypeError, text);
      assertThrows(() => inherit(bad(given) as never), TypeError, text);
    }
  }
  assertThrows(() => register(bad({ adapter: () => {} })), TypeError, "config");
  assertThrows(() => register([GOOD, GOOD]), TypeError, '"root": another lock');
  assertThrows(() => register(bad({ ...GOOD, name: 1 })), TypeError, "name");
  assertThrows(
    () => registerAsync({ useFactory: bad(undefined) as never }),
    TypeError,
    "useFactory",
  );
  assertThrows(() => inherit({ name: "root" }), TypeError, "from itself");
  assertStringIncludes(
    await startupError([
      registerAsync({ useFactory: () => bad({ config: {} }) }),
    ]),
    'Cannot provide the lock "root": adapter must be a function',
  );
});
