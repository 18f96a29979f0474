/** A release reports the right outcome when it fails, is slow or is sent twice. */
import { assertEquals, assertInstanceOf, assertRejects } from "@std/assert";

import {
  acquireLock,
  type Backend,
  inspectLock,
  LockBackendError,
  type LockEvent,
  LockLostError,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Lock } from "@dreamer/utils/lock/upstash";
import { pause } from "../../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { stub } from "../../../support/stub.ts";
import { test } from "../../../support/test.ts";
import { withDelayedGrants } from "../../../support/models/fake_servers.ts";

test("if one of several keys can't be released, the next release frees it", async () => {
  const on: Backend = memory({ clock: new FakeClock() });
  const { release } = on;
  const keys = ["a", "b", "c"];
  const lock = await acquireLock(on, keys);
  on.release = (hold) =>
    hold.key === "b"
      ? Promise.reject(new LockBackendError("b", "no answer"))
      : release.call(on, hold);
  await assertRejects(() => lock.release(), LockBackendError);
  on.release = release;
  // No release has reported success yet, and every key was held until it was released.
  assertEquals(await lock.release(), true);
  assertEquals(await lock.release(), false);
  const again = await acquireLock(on, keys, { throwOnFail: false });
  assertEquals(await again?.release(), true);
});

test("a release with an unclear reply counts as successful while the lease lasts", async () => {
  const clock = new FakeClock();
  const events: string[] = [];
  const onEvent = ({ type }: LockEvent) => void events.push(type);
  const on = memory({ clock, onEvent });
  const release = on.release.bind(on);
  on.release = async (hold) => {
    await release(hold);
    return "unclear";
  };
  const lock = await acquireLock(on, "k", { ttl: 10 });
  assertEquals(await lock.release(), true);
  assertEquals(events.at(-1), "released");
  assertEquals(await lock.release(), false);
  // Here the lease may have ended before the release arrived.
  const short = await acquireLock(on, "k", { ttl: 10 });
  await clock.advance(10_000);
  assertEquals(await short.release(), false);
});

test("observers get a final event if the lease ends during the release", async () => {
  const clock = new FakeClock();
  const events: string[] = [];
  const onEvent = ({ type }: LockEvent) => void events.push(type);
  const on = memory({ clock, onEvent });
  const release = on.release.bind(on);
  let arrive = () => {};
  on.release = async (hold) => {
    await new Promise<void>((resolve) => arrive = resolve);
    return await release(hold);
  };
  const lock = await acquireLock(on, "k", { ttl: 10 });
  const releasing = lock.release();
  await clock.advance(11_000);
  arrive();
  assertEquals(await releasing, false);
  assertEquals(events, ["acquired", "released"]);
});

test("a release tries again if a concurrent one fails", async () => {
  const on: Backend = memory({ clock: new FakeClock() });
  const { release } = on;
  const lock = await acquireLock(on, "k");
  on.release = () => {
    on.release = release;
    return Promise.reject(new LockBackendError("k", "no answer"));
  };
  const [first, second] = await Promise.allSettled([
    lock.release(),
    lock.release(),
  ]);
  assertEquals(first.status, "rejected");
  assertEquals(second, { status: "fulfilled", value: true });
});

test("repeating a release whose reply was lost reports no loss", async () => {
  const events: string[] = [];
  const onEvent = ({ type }: LockEvent) => void events.push(type);
  const on: Backend = memory({ clock: new FakeClock(), onEvent });
  const { release } = on;
  const lock = await acquireLock(on, "k");
  on.release = async (hold) => {
    on.release = release;
    await release.call(on, hold);
    throw new LockBackendError("k", "no answer");
  };
  await assertRejects(() => lock.release(), LockBackendError);
  assertEquals(await lock.release(), true, "one of its calls released it");
  assertEquals(events.includes("lost"), false, events.join());
});

test("a lock lost to an unresponsive server is reported immediately, and freed in the background", async () => {
  const clock = new FakeClock();
  const on: Backend = memory({ clock });
  const never = () => new Promise<never>(() => {});
  let freed = 0;
  stub(on, { extend: never, release: never });
  on.discard = () => void freed++;
  let outcome: unknown;
  void withLock(on, "k", async (lock) => {
    await new Promise((go) => lock.signal.addEventListener("abort", go));
  }, { ttl: 10 }).catch((error) => outcome = error);
  await clock.advance(10_000);
  assertInstanceOf(outcome, LockLostError);
  assertEquals([outcome.reason, freed], ["unreachable", 1]);
});

test("a release that its own clean-up has overtaken is not reported as a loss", async () => {
  const { clock, on, types } = withDelayedGrants();
  const { release } = on;
  let arrive = () => {};
  const done = withLock(on, "k", () => {
    on.release = (hold) => {
      on.release = release;
      return new Promise<void>((go) => arrive = go).then(() =>
        on.release(hold)
      );
    };
  }, { ttl: 600 });
  await clock.advance(6_000);
  await done;
  arrive();
  await settle();
  assertEquals(types, ["acquired", "released"]);
});

for (const [ttl, toTtl] of [[8, 600], [600, 8]]) {
  for (const end of ["release", "await using"]) {
    test(`${end} is retried if neither it nor an extend() from ${ttl} to ${toTtl} s gets a reply`, async () => {
      const { clock, on, isHeld } = withDelayedGrants();
      const lock = await acquireLock(on, "k", { ttl });
      const { extend, release } = on;
      const silence = new Promise<never>(() => {});
      // An extension takes effect on the server, but a shortening does not.
      on.extend = (claims) => extend.call(on, claims, true).then(() => silence);
      on.shorten = undefined;
      on.release = () => (on.release = release, silence);
      const ended = lock.extend(toTtl).catch<unknown>(() =>
        end === "release" ? lock.release() : lock[Symbol.asyncDispose]()
      );
      await clock.advance(10_000);
      await ended;
      assertEquals(await isHeld(), false);
    });
  }
}

test("a slow release that is sent again is reported once", async () => {
  const { clock, on, types } = withDelayedGrants();
  const { release } = on;
  on.release = (hold) =>
    release.call(on, hold).finally(() => pause(clock, 6_000));
  const done = withLock(on, "k", (lock) => lock.release().catch(() => {}));
  await clock.advance(12_000);
  await done;
  assertEquals(types, ["acquired", "released"]);
});

test("a slow release after a shortening does not free the next hold of the same uuid", async () => {
  const { clock, on, isHeld } = withDelayedGrants();
  const { release } = on;
  const [first, next] = [1, 2].map(() =>
    new Lock({ id: "k", redis: on, lease: 60_000 })
  );
  await first.acquire({ uuid: "web" });
  await first.extend(-58_000);
  on.release = (hold) =>
    release.call(on, hold).finally(() => pause(clock, 3_000));
  const releasing = first.release();
  await settle();
  assertEquals(await next.acquire({ uuid: "web" }), true);
  await clock.advance(4_000);
  await releasing;
  assertEquals(await isHeld(), true);
});

test("withLock() handles a release that rejects through a thenable", async () => {
  const clock = new FakeClock();
  const on: Backend = memory({ clock });
  on.release = () => {
    const failing = Promise.reject(new LockBackendError("k", "away"));
    const foreign = (promise: Promise<unknown>) => ({
      then: (...args: Parameters<Promise<unknown>["then"]>) =>
        foreign(promise.then(...args)),
    });
    return foreign(failing) as Promise<never>;
  };
  assertEquals(await withLock(on, "k", () => "done"), "done");
});

test("a release of several keys reports a failure only after the other keys are free", async () => {
  const clock = new FakeClock();
  const on: Backend = memory({ clock });
  const lock = await acquireLock(on, ["a", "b"]);
  const { release } = on;
  on.release = (hold) =>
    hold.key === "a"
      ? Promise.reject(new LockBackendError("a", "No reply"))
      : pause(clock, 10).then(() => release.call(on, hold));
  const info = assertRejects(() => lock.release()).then(() =>
    inspectLock(on, "b")
  );
  await clock.advance(100);
  assertEquals((await info).held, false);
});

test("an unclear reply after the end of the lease is no successful release", async () => {
  const clock = new FakeClock();
  const on: Backend = memory({ clock });
  const lock = await acquireLock(on, "k", { ttl: 1 });
  on.release = () => Promise.resolve("unclear");
  const releasing = lock.release();
  clock.stall(2_000);
  assertEquals(await releasing, false);
});
