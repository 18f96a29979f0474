/** The contract of `releaseAll()` on any backend: work that gets time to stop keeps its locks. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  inspectLock,
  lead,
  LockBackendError,
  LockLostError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { aborted } from "../../support/aborted.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import type { WaitWorld } from "./wait.ts";

type World = Pick<WaitWorld, "here" | "there" | "pass"> & AsyncDisposable;

const STAYS_SUBSCRIBED = {
  allowTimers: "a waiter stays subscribed for a second",
};

/** Returns a function for a lock that ignores its signal, and works until `finish()` is called. */
export function slowWork() {
  let lock: DistributedLock | undefined;
  let finish = () => {};
  const finished = new Promise<string>((done) => finish = () => done("done"));
  return {
    finish,
    run(given: DistributedLock) {
      lock = given;
      return finished;
    },
    async started() {
      await until("the work starts", () => lock !== undefined);
      return lock!;
    },
  };
}

/** Registers the tests, each of which calls `open` once. */
export function shutdownContract(
  name: string,
  open: () => Promise<World>,
): void {
  const areHeld = ({ there }: World, keys: string[]) =>
    Promise.all(
      keys.map(async (key) => (await inspectLock(there.on, key)).held),
    );

  test(`${name}: work that finishes within abortAfterMs succeeds`, async () => {
    await using world = await open();
    const { on } = world.here;
    const keys = [`finish:a:${name}`, `finish:b:${name}`];
    const work = slowWork();
    const working = withLock(on, keys, work.run);
    const lock = await work.started();

    const releasing = releaseAll(on, { abortAfterMs: Infinity });
    await assertRejects(() => acquireLock(on, "later"), LockBackendError);
    await world.pass(100);
    const meanwhile = [lock.isAcquired(), ...await areHeld(world, keys)];
    work.finish();
    assertEquals(meanwhile, [true, true, true]);
    assertEquals(await working, "done");
    assertEquals((await releasing).released, 2);
    assertEquals(await areHeld(world, keys), [false, false]);
  });

  for (const options of [{ abortAfterMs: 0 }, { abortAfterMs: 10 }]) {
    const way = `after ${options.abortAfterMs} ms`;
    test(`${name}: ${way}, aborted work keeps its locks until it returns`, async () => {
      await using world = await open();
      const { on } = world.here;
      const keys = ["a", "b", "c"].map((key) => `${way}:${key}:${name}`);
      const work = slowWork();
      const inner = () => withLock(on, keys.slice(1), work.run);
      const working = withLock(on, keys[0], inner);
      const lock = await work.started();

      const releasing = releaseAll(on, options);
      await world.pass(100);
      await aborted(lock.signal);
      const meanwhile = [lock.isAcquired(), ...await areHeld(world, keys)];
      work.finish();
      await assertRejects(() => working, LockLostError, "releaseAll()");
      assertEquals(meanwhile, [false, true, true, true]);
      await releasing;
      assertEquals(await areHeld(world, keys), [false, false, false]);
    });
  }

  test(
    `${name}: with abortAfterMs, a leader steps down immediately, and a standby gives up`,
    async () => {
      await using world = await open();
      const { here, there } = world;
      const [key, other] = [`down:${name}`, `standby:${name}`];
      const [former, theirs] = await Promise.all(
        [key, other].map((key) => acquireLock(there.on, key)),
      );
      const work = slowWork();
      const leading = lead(here.on, key, work.run);
      const standby = lead(here.on, other, () => "led");
      await world.pass(100);
      await former.release();
      const lock = await work.started();

      const releasing = releaseAll(here.on, { abortAfterMs: Infinity });
      assertEquals(await standby, undefined);
      const meanwhile = [
        lock.signal.aborted,
        lock.isAcquired(),
        ...await areHeld(world, [key]),
      ];
      work.finish();
      await theirs.release();
      assertEquals(meanwhile, [true, true, true]);
      assertEquals(await leading, "done");
      await releasing;
      assertEquals(await areHeld(world, [key]), [false]);
    },
    STAYS_SUBSCRIBED,
  );
}
