/** Locks work under a user's fake timers, and in real time after those are removed. */
import * as nodeTest from "node:test";
import FakeTimers from "@sinonjs/fake-timers";
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  lead,
  LockBackendError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

/** Controls the installed fake timers. */
interface Installed {
  advance(ms: number): void;
  uninstall(): void;
}

type FakeMethod = NonNullable<
  NonNullable<Parameters<typeof FakeTimers.install>[0]>["toFake"]
>[number];

function installSinon(now: number, toFake?: FakeMethod[]): Installed {
  const clock = FakeTimers.install({ now, ...toFake && { toFake } });
  return {
    advance: (ms) => void clock.tick(ms),
    uninstall: () => clock.uninstall(),
  };
}

const kinds: [name: string, install: () => Installed][] = [
  // Vitest and Jest fake these timers.
  ["sinon, all timers except nextTick", () =>
    installSinon(Date.now(), [
      ...["setTimeout", "clearTimeout", "setInterval", "clearInterval"],
      ...["setImmediate", "clearImmediate", "Date", "performance"],
    ] as FakeMethod[])],
  ["sinon, only Date", () => installSinon(Date.now(), ["Date"])],
  ["sinon, only Date, starting in 1970", () => installSinon(0, ["Date"])],
];
const timers = nodeTest.mock?.timers;

if (typeof timers?.enable === "function") {
  kinds.push(["node:test", () => {
    timers.enable({ apis: ["setTimeout", "Date"], now: Date.now() });
    return {
      advance: (ms) => timers.tick(ms),
      uninstall: () => timers.reset(),
    };
  }]);
}

function assertLasts({ remainingMs }: DistributedLock, ms: number): void {
  assert(remainingMs > ms * 0.9 && remainingMs <= ms, `${remainingMs} ms`);
}

for (const [name, install] of kinds) {
  test(`a lock gets its full lease during and after fake timers: ${name}`, async () => {
    const on = memory();
    await (await acquireLock(on, "before")).release();
    const fake = install();
    try {
      assertLasts(await acquireLock(on, "first", { ttl: 600 }), 600_000);
      fake.advance(3_600_000);
      const lock = await acquireLock(on, "second", { ttl: 600 });
      lock.assertHeld();
      assertLasts(lock, 600_000);
    } finally {
      fake.uninstall();
    }
    assertLasts(await acquireLock(on, "after", { ttl: 600 }), 600_000);
  });

  test(
    `a call left over from fake time doesn't stop later calls from timing out: ${name}`,
    async () => {
      const silent = () => new Promise<never>(() => {});
      const acquire = () => acquireLock(silent, "k", { ttl: 0.1 });
      const fake = install();
      acquire().catch(() => {});
      fake.uninstall();
      await assertRejects(acquire, LockBackendError, "did not reply");
    },
    { allowTimers: "the clean-up waits a second for an unresponsive client" },
  );

  test(`a lock left over from fake time doesn't stop later locks from being renewed: ${name}`, async () => {
    const extended: string[] = [];
    const on = memory({
      onEvent: ({ type, key }) => type === "extended" && extended.push(key),
    });
    const options = { ttl: 10, autoExtend: true };
    const fake = install();
    const left = await acquireLock(on, "left", options).finally(fake.uninstall);
    const lock = await acquireLock(on, "kept", options);
    await until("the second lock is renewed", () => extended.includes("kept"));
    await Promise.all([lock.release(), left.release()]);
  });
}

test("releaseAll() resolves although its holders sleep on fake timers", async () => {
  const on = memory();
  const clock = FakeTimers.install({ toFake: ["setTimeout", "clearTimeout"] });
  try {
    const sleep = () => new Promise((done) => setTimeout(done, 1_000));
    const ended = Promise.allSettled([
      lead(on, "a", sleep),
      withLock(on, "b", sleep, { graceMs: 5_000 }),
    ]);
    await clock.tickAsync(0);
    await acquireLock(on, "c");
    assertEquals((await releaseAll(on)).released, 3);
    await clock.tickAsync(1_000);
    await ended;
  } finally {
    clock.uninstall();
  }
});
