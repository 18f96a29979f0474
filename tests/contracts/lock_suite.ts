/**
 * Runs test cases that need one client, on any backend. Interference, such as a deleted key, goes
 * through the backend too, so the cases also work without a server.
 */
import { assertEquals } from "@std/assert";

import {
  DistributedLock,
  forceRelease,
  type LockTarget,
} from "@dreamer/utils/lock";
import { test } from "../support/test.ts";

/** Where the suite runs. */
export interface World {
  /** What locks are made on; all of it is the suite's own. */
  on: LockTarget;
  /** Lets `ms` go by, timers included. */
  pass(ms: number): Promise<void>;
  /** How many keys there are, where that can be told. */
  keysLeft(): Promise<number>;
  /** Deletes a lock, where `forceRelease()` can't. */
  remove?(key: string): Promise<void>;
}

type Case = (it: World & { key: string; others: Others }) => Promise<void>;
type Register = (title: string, fn: Case) => void;

/** Registers cases. Each gets its own key, and must leave nothing behind. */
export interface LockSuite {
  name: string;
  test: Register;
  /** For a case that needs optional members of a backend, such as inspection. */
  testOptional: Register;
  /** For a case that needs the fake clock, because leases expire or are renewed. */
  testOnFakeClock: Register;
  testOptionalOnFakeClock: Register;
}

/** Creates a suite that calls `open` once for each test. See `lockContract()` for the options. */
export function lockSuite(
  name: string,
  open: () => Promise<World & AsyncDisposable>,
  { hasFakeClock = false, isMinimal = false } = {},
): LockSuite {
  const registerIf = (applies: boolean): Register => (title, fn) => {
    if (applies) test(`${name}: ${title}`, () => run(fn));
  };

  async function run(fn: Case): Promise<void> {
    await using world = await open();
    const key = `contract:${name}:${++serial}`;
    const others = new Others(world, key);
    const { on, pass, keysLeft } = world;
    await fn({ on, pass, keysLeft, key, others });
    await others.release();
    assertEquals(await keysLeft(), 0, "keys left behind");
  }

  return {
    name,
    test: registerIf(true),
    testOptional: registerIf(!isMinimal),
    testOnFakeClock: registerIf(hasFakeClock),
    testOptionalOnFakeClock: registerIf(hasFakeClock && !isMinimal),
  };
}

let serial = 0;

/** Lets time pass until `condition` holds, or the test times out. */
export async function passUntil(
  pass: (ms: number) => Promise<void>,
  condition: () => Promise<boolean>,
): Promise<void> {
  while (!await condition()) await pass(10);
}

/** What others do to a lock behind its back. */
class Others {
  readonly #world: World;
  readonly #theirs: DistributedLock;

  constructor(world: World, key: string) {
    this.#world = world;
    this.#theirs = new DistributedLock(world.on, key, "somebody-else", 60);
  }

  /** Deletes it, as an operator would. */
  async delete({ key }: DistributedLock): Promise<void> {
    const { on, remove } = this.#world;
    if (remove !== undefined) return await remove(key);
    assertEquals(await forceRelease(on, key), true);
  }

  /** Takes it over. */
  async take(lock: DistributedLock): Promise<void> {
    await this.delete(lock);
    assertEquals(await this.#theirs.acquire(), true);
  }

  /** Whether it is somebody else's now. */
  async hasLock(): Promise<boolean> {
    return await this.#theirs.extend().then(() => true, () => false);
  }

  /** Gives back what was taken over. */
  async release(): Promise<void> {
    await this.#theirs.release();
  }
}
