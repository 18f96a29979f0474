/** Quorums of servers in memory, whose faults a test controls. */
import { assertEquals } from "@std/assert";

import {
  acquireLock,
  type Backend,
  type DistributedLock,
  redlock,
  type RedlockOptions,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../time/fake_clock.ts";
import { FlakyServer, type State } from "./flaky.ts";
import { stub } from "../stub.ts";
import { test } from "../test.ts";

export const TTL = 10;

/** The server timeout that applies to a lease of `TTL` seconds. */
export const LIMIT_MS = 500;

/** A quorum of `size` servers that can be made to fail. */
export class Quorum {
  readonly clock = new FakeClock();
  readonly servers: FlakyServer[];
  readonly on: Backend;

  constructor(size = 3, options: RedlockOptions = {}) {
    const { clock } = this;
    this.servers = Array.from(
      { length: size },
      () => new FlakyServer({ clock }),
    );
    this.on = redlock(this.servers.map(({ on }) => on), options);
  }

  /** Sets the states of the first servers, in order. */
  are(...states: State[]): void {
    for (const [i, state] of states.entries()) this.servers[i].state = state;
  }

  /** Makes every server healthy, and lets it finish its pending commands. */
  async recover(): Promise<void> {
    this.are(...this.servers.map(() => "well" as const));
    await settle();
  }

  /**
   * Counts the servers on which `owner` holds the key, or on which anyone does if it is omitted.
   */
  async count(owner?: string): Promise<number> {
    const owners = await Promise.all(
      this.servers.map((server) => server.ownerOf("k")),
    );
    return owners.filter((one) =>
      owner === undefined ? one !== undefined : one === owner
    ).length;
  }

  /** Locks the key on these servers, for a different owner on each. */
  async taken(...indexes: number[]): Promise<void> {
    for (const i of indexes) {
      const claim = { key: "k", owner: `other ${i}`, ttlMs: 1_000 * (i + 1) };
      await this.servers[i].inner.tryAcquire(claim);
    }
  }

  acquire(): Promise<DistributedLock> {
    return acquireLock(this.on, "k", { ttl: TTL });
  }

  /** Returns the calls that each server has received, and clears the record. */
  takeCalls(): string[] {
    return this.servers.map(({ calls }) => calls.splice(0).join(" "));
  }
}

/** Returns the result of `promise`, or "pending" if it doesn't settle without time passing. */
export async function now<T>(promise: Promise<T>): Promise<T | "pending"> {
  await settle();
  return Promise.race([promise, Promise.resolve("pending" as const)]);
}

/** Defines a test that gets a new quorum, and fails if it leaves a timer behind. */
export function testQuorum(
  sentence: string,
  fn: (quorum: Quorum) => Promise<void>,
  size = 3,
): void {
  test(sentence, async () => {
    const quorum = new Quorum(size);
    await fn(quorum);
    await settle();
    assertEquals(quorum.clock.pending, 0, "timers left behind");
  });
}

export function localQuorum() {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const on = redlock(servers);
  /** Whether a waiter gets `k` within 3 s. */
  const isServed = async () => {
    const waiting = acquireLock(on, "k", { waitMs: 3_000, throwOnFail: false });
    await clock.advance(3_500);
    return await waiting !== null;
  };
  return { clock, servers, on, isServed };
}

export const LONG = { ttl: 600, waitMs: 5_000 } as const;

/** Three servers that count as remote, so that calls to them can time out. */
export const remoteServers = (clock: FakeClock): Backend[] =>
  [0, 1, 2].map(() => stub(memory({ clock }), { isLocal: false }));
