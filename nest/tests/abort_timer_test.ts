/** When a function that outlasts its application is told to stop. */
import { assert, assertEquals, assertRejects, assertThrows } from "@std/assert";
import {
  type INestApplicationContext,
  Module,
  type Provider,
  ServiceUnavailableException,
} from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import process from "node:process";

import type { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { aborted } from "../../tests/support/aborted.ts";
import { useRedis } from "../../tests/support/servers.ts";
import { test as watchedTest } from "../../tests/support/test.ts";
import { until } from "../../tests/support/time/until.ts";
import {
  DistributedLockModule,
  getLockToken,
  HeldLock,
  redisMutexLockAdapter,
  WithLock,
} from "../mod.ts";
import { decorate } from "./decorate.ts";

const server = useRedis();

function test(name: string, fn: () => unknown): void {
  watchedTest(name, fn, {
    allowTimers: "they are checked after the last test",
  });
}

/** Starts an application without an HTTP server, and returns it with its lock. */
async function startWith(
  lockPrefix: string,
  abortAfterMs?: number,
  providers: Provider[] = [],
) {
  class AppModule {}
  Module({
    imports: [
      DistributedLockModule.register({
        config: { client: server.url, lockPrefix },
        adapter: redisMutexLockAdapter,
        abortAfterMs,
      }),
    ],
    providers,
  })(AppModule);
  const app = await NestFactory.createApplicationContext(AppModule, {
    logger: false,
  });
  return { app, lock: app.get<RedisMutex>(getLockToken()) };
}

/** Starts a job that runs until its signal aborts, or until `finish()` is called. */
async function startJob(lock: RedisMutex) {
  let finish: (() => void) | undefined;
  const outcome = lock.withLock("job", async (signal) => {
    await Promise.race([
      aborted(signal),
      new Promise<void>((done) => finish = done),
    ]);
    return "done";
  }).catch((error) => error);
  await until("the job runs", () => finish !== undefined);
  return { outcome, finish: finish! };
}

/**
 * Shuts `app` down with a real signal. NestJS raises it again after its last hook, so we use one
 * that doesn't end the process.
 */
async function closeBySignal(app: INestApplicationContext): Promise<void> {
  let raised = 0;
  const count = () => raised++;
  process.on("SIGWINCH", count);
  app.enableShutdownHooks(["SIGWINCH"]);
  process.kill(process.pid, "SIGWINCH");
  await until("the last hook has returned", () => raised >= 2);
  process.off("SIGWINCH", count);
}

test("by default, app.close() aborts a running job, and a signal doesn't", async () => {
  const [signalled, closed] = [
    await startWith("signal"),
    await startWith("close"),
  ];
  const [spared, stopped] = [
    await startJob(signalled.lock),
    await startJob(closed.lock),
  ];
  await closeBySignal(signalled.app);
  await closed.app.close();
  // The same delay has then passed for the first job too.
  assert(await stopped.outcome instanceof ServiceUnavailableException);
  spared.finish();
  assertEquals(await spared.outcome, "done");
});

test("with abortAfterMs, a signal aborts a running job too", async () => {
  const { app, lock } = await startWith("both", 0);
  const { outcome } = await startJob(lock);
  await closeBySignal(app);
  assert(await outcome instanceof ServiceUnavailableException);
});

test("after abortAfterMs, a method's signal aborts, and its lock stays held until it returns", async () => {
  const { promise: finished, resolve: finish } = Promise.withResolvers<void>();
  let signal: AbortSignal | undefined;
  class Jobs {
    async consume(lock?: HeldLock): Promise<void> {
      signal = lock!.signal;
      await aborted(signal);
      await finished;
    }
    async ignore(): Promise<string> {
      await finished;
      return "done";
    }
  }
  HeldLock()(Jobs.prototype, "consume", 0);
  decorate(Jobs, "consume", WithLock("heir", "a", { lockTimeout: 10_000 }));
  decorate(Jobs, "ignore", WithLock("heir", "b"));
  class AppModule {}
  Module({
    imports: [
      DistributedLockModule.register({
        config: { client: server.url, lockPrefix: "abort" },
        adapter: redisMutexLockAdapter,
        abortAfterMs: 0,
      }),
      DistributedLockModule.inherit({ name: "heir" }),
    ],
    providers: [Jobs],
  })(AppModule);
  const app = await NestFactory.createApplicationContext(AppModule, {
    logger: false,
  });
  const heir = app.get<RedisMutex>(getLockToken("heir"));
  const [consuming, ignoring] = [
    app.get(Jobs).consume(),
    app.get(Jobs).ignore(),
  ];
  const heldKeys = () =>
    server.command("EXISTS", "abort:lock-a", "abort:lock-b");
  await until("both run", async () => signal && await heldKeys() === 2);
  try {
    await app.close();
    await until("the signal aborts", () => signal!.aborted);
    const expiry = async () =>
      Date.now() + Number(await server.command("PTTL", "abort:lock-a"));
    const before = await expiry();
    await until("it is renewed", async () => await expiry() > before + 1_000);
  } finally {
    finish();
  }
  // The first method may have left work undone, but the second couldn't see its signal.
  await assertRejects(() => consuming, ServiceUnavailableException);
  assertEquals(await ignoring, "done");
  assertEquals(await heldKeys(), 0);
  await until(
    "the mutex is closed",
    () => heir.checkLock("a").then(() => false, () => true),
  );
});

test("a method can replace the signal of its HeldLock", async () => {
  const { signal } = new AbortController();
  class Jobs {
    run(lock?: HeldLock): Promise<unknown> {
      return Promise.resolve(Object.assign(lock!, { signal }).signal);
    }
  }
  HeldLock()(Jobs.prototype, "run", 0);
  decorate(Jobs, "run", WithLock("root", () => "job"));
  const { app } = await startWith("replaced", 0, [Jobs]);
  assert(await app.get(Jobs).run().finally(() => app.close()) === signal);
});

test("after abortAfterMs, a method succeeds if it has never read its signal", async () => {
  let started = 0;
  const { promise: finished, resolve: finish } = Promise.withResolvers<void>();
  class Jobs {
    async read(member: keyof HeldLock, lock?: HeldLock): Promise<unknown> {
      started++;
      await finished;
      return lock![member];
    }
  }
  HeldLock()(Jobs.prototype, "read", 1);
  const keyOf = (member: string) => member;
  decorate(Jobs, "read", WithLock("root", keyOf, { fencing: true }));
  const { app, lock } = await startWith("unread", 0, [Jobs]);
  const token = app.get(Jobs).read("fencingToken").catch((error) => error);
  const signal = app.get(Jobs).read("signal").catch((error) => error);
  const witness = await startJob(lock);
  await until("both run", () => started === 2);
  await app.close();
  assert(await witness.outcome instanceof ServiceUnavailableException);
  finish();
  assertEquals(typeof await token, "number");
  assert(await signal instanceof ServiceUnavailableException);
});

test("a function that may have stopped at the late abort never succeeds", async () => {
  const { app, lock } = await startWith("wrapped", 0);
  let started = 0;
  const { promise: finished, resolve: finish } = Promise.withResolvers<void>();
  const work = async (signal: AbortSignal) => {
    started++;
    await Promise.race([finished, aborted(signal)]);
    return signal.aborted ? "stopped early" : "done";
  };
  // A wrapper, for example that of a tracer, declares no parameters but passes the signal on.
  const wrapped = lock.withLock("a", (...given) => work(given[0]));
  const plain = lock.withLock("b", work).catch((error) => error);
  await until("both run", () => started === 2);
  await app.close();
  assert(await plain instanceof ServiceUnavailableException);
  finish();
  assertEquals(await wrapped, "done");
  await until(
    "the mutex is closed",
    () => lock.checkLock("a").then(() => false, () => true),
  );
});

test("a function that finishes within abortAfterMs succeeds", async () => {
  const { app, lock } = await startWith("in time");
  let finish: (() => void) | undefined;
  const job = lock.withLock("job", async (signal) => {
    await new Promise<void>((done) => finish = done);
    return signal.aborted;
  });
  await until("the job runs", () => finish !== undefined);
  await app.close();
  await server.command("PING");
  finish!();
  assertEquals(await job, false);
});

test("abortAfterMs must be a number of at least 0", () => {
  for (const abortAfterMs of [-1, NaN, "5000" as never]) {
    const adapter = redisMutexLockAdapter;
    const lock = { config: { client: server.url }, adapter, abortAfterMs };
    assertThrows(() => DistributedLockModule.register(lock), TypeError);
  }
});
