/** The backends on which the APIs of other libraries are tested: Redis clients and `memory()`. */
import { assert } from "@std/assert";

import {
  type Backend,
  inspectLock,
  type LockTarget,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";

import { allFeatures, resolveBackend } from "../../../src/api/connect.ts";
import { clients } from "../../support/redis/clients.ts";
import type { FakeClock } from "../../support/time/fake_clock.ts";
import type { RedisServer } from "../../support/redis/server.ts";
import { withClock } from "../../support/time/with_clock.ts";

/** An open backend, with two ways to reach it. */
export interface World extends AsyncDisposable {
  /** The target to pass to the API under test. */
  readonly on: LockTarget;
  /** A second client of the same server, or the same `memory()`. */
  readonly other: LockTarget;
}

/** A way to open a `World`. */
export interface WorldKind {
  readonly name: string;
  open(server: RedisServer): Promise<World>;
}

/** The clients that the original libraries were written for. */
const KINDS = ["ioredis", "redis", "upstash"];

export const worlds: readonly WorldKind[] = [
  ...clients.filter(({ name }) => KINDS.includes(name))
    .map(({ name, open }): WorldKind => ({
      name,
      async open({ url }) {
        const [here, there] = await Promise.all([open(url), open(url)]);
        return {
          on: here.client,
          other: there.client,
          async [Symbol.asyncDispose]() {
            await Promise.all([here.close(), there.close()]);
          },
        };
      },
    })),
  {
    name: "memory()",
    open() {
      const on = memory();
      return Promise.resolve({
        on,
        other: on,
        [Symbol.asyncDispose]: () => Promise.resolve(),
      });
    },
  },
];

/** Returns a view of `on` whose leases and timeouts follow `clock`. The server keeps real time. */
export function onClock(on: LockTarget, clock: FakeClock): Backend {
  return withClock(resolveBackend(on, allFeatures), clock);
}

/** Asserts that `key` got a lease of `leaseMs` after `since`, a time of `performance.now()`. */
export async function assertLease(
  on: LockTarget,
  key: string,
  leaseMs: number,
  since: number,
): Promise<void> {
  const { remainingMs = 0 } = await inspectLock(on, key);
  // Allow 2 ms for rounding.
  const leastMs = leaseMs - (performance.now() - since) - 2;
  assert(
    remainingMs >= leastMs && remainingMs <= leaseMs,
    `${remainingMs} ms remain, but expected ${leastMs} to ${leaseMs}`,
  );
}
