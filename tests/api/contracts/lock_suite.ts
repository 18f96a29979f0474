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
import { test } from "../../support/test.ts";

/** The backend that the suite runs on, and the means to control it. */
export interface World {
  /** The client or backend under test. Nothing but the suite may use it. */
  on: LockTarget;
  /** Lets `ms` milliseconds pass, and runs the timers that become due. */
  pass(ms: number): Promise<void>;
  /** Counts the keys that are left, or returns 0 if the backend can't count them. */
  keysLeft(): Promise<number>;
  /** Deletes a lock, for a backend that doesn't support `forceRelease()`. */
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
  /** For a case that needs both. */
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

/** Interferes with a lock as another process would, without its holder's knowledge. */
class Others {
  readonly #world: World;
  readonly #theirs: DistributedLock;

  constructor(world: World, key: string) {
    this.#world = world;
    this.#theirs = new DistributedLock(world.on, key, "somebody-else", 60);
  }

  /** Deletes the lock, as an operator would. */
  async delete({ key }: DistributedLock): Promise<void> {
    const { on, remove } = this.#world;
    if (remove !== undefined) return await remove(key);
    assertEquals(await forceRelease(on, key), true);
  }

  /** Deletes the lock, and acquires it for another owner. */
  async take(lock: DistributedLock): Promise<void> {
    await this.delete(lock);
    assertEquals(await this.#theirs.acquire(), true);
  }

  /** Checks that the other owner holds the lock, by extending it. */
  async hasLock(): Promise<boolean> {
    return await this.#theirs.extend().then(() => true, () => false);
  }

  /** Releases the other owner's lock. */
  async release(): Promise<void> {
    await this.#theirs.release();
  }
}
