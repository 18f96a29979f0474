/**
 * Acquires a lock many times, each time from a random majority, and reports whether the fencing
 * tokens increased. It runs in its own process because node:test slows down every promise on Node.
 */
import type { Backend } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { QuorumBackend } from "../../../src/backends/quorum/backend.ts";
import { LockBackendError } from "../../../src/core/common/errors.ts";
import { args, say } from "../processes/child.ts";
import { seededRandom } from "../random.ts";

const [seed, holds, mode] = [Number(args[0]), Number(args[1]), args[2]];
const SERVERS = 5;
const TTL_MS = 20;
/** The most that a server's wall clock may be off in either direction. */
const SKEW_MS = 500;
/**
 * How long a wiped server stays down. By then, even the slowest clock has passed every token that
 * the fastest clock issued before the wipe.
 */
const DOWNTIME_MS = mode === "at once" ? 0 : 2 * SKEW_MS;

const random = seededRandom(seed);
const upTo = (max: number) => random() * max;

/** The true time in milliseconds. */
let time = 1_000_000;

class Server {
  inner: Backend;
  skewMs = 0;
  /** The time at which the server is up again. */
  backAt = 0;
  /** Whether the server is reachable during the current attempt. */
  isReachable = true;

  constructor() {
    this.inner = this.#empty();
  }

  /** Deletes all data, and takes the server down for a while. */
  wipe(): void {
    this.inner = this.#empty();
    this.backAt = time + DOWNTIME_MS;
  }

  #empty(): Backend {
    const clock = {
      now: () => time,
      wall: () => time + this.skewMs,
      setTimer: () => () => {},
    };
    return memory({ clock });
  }

  /** Sends a request, or rejects if the server is unreachable. Replies arrive in random order. */
  async send<T>(key: string, fn: () => Promise<T>): Promise<T> {
    if (!this.isReachable || time < this.backAt) {
      throw new LockBackendError(key, "away");
    }
    for (let steps = upTo(4); steps > 1; steps--) await undefined;
    return await fn();
  }

  readonly on: Backend = {
    name: "server",
    isBuiltIn: true,
    clock: {
      now: () => time,
      wall: () => time,
      setTimer: () => () => {},
    },
    tryAcquire: (claim) =>
      this.send(claim.key, () => this.inner.tryAcquire(claim)),
    tryAcquireFenced: (claim) =>
      this.send(claim.key, () => this.inner.tryAcquireFenced!(claim)),
    raiseFence: (hold, token) => {
      if (mode === "forgetful") return Promise.resolve("done");
      // Some servers become unreachable between the grant and the write-back of the token.
      if (random() < 0.03) this.isReachable = false;
      return this.send(hold.key, () => this.inner.raiseFence!(hold, token));
    },
    extend: (claims) => this.inner.extend(claims),
    release: (hold) => this.send(hold.key, () => this.inner.release(hold)),
    discard: (claim) => {
      if (this.isReachable && time >= this.backAt) this.inner.discard(claim);
    },
    inquire: (hold) => this.inner.inquire(hold),
  };
}

const servers = Array.from({ length: SERVERS }, () => new Server());
const quorum = new QuorumBackend(servers.map(({ on }) => on));
let last = 0;
let held = 0;
let fallen = 0;
let failed = 0;
let wiped = 0;
while (held < holds) {
  time += upTo(2);
  for (const server of servers) {
    // Set the clock forward or back at random, within the limits.
    if (random() < 0.2) server.skewMs = upTo(2 * SKEW_MS) - SKEW_MS;
    server.isReachable = random() < 0.8;
  }
  if (random() < 0.01) {
    // Keep a majority up, because a quorum promises nothing without one.
    const down = servers.filter(({ backAt }) => backAt > time).length;
    if (down < 2) {
      servers[Math.floor(upTo(SERVERS))].wipe();
      wiped++;
    }
  }
  const claim = { key: "k", owner: `${held} ${failed}`, ttlMs: TTL_MS };
  const reply = await quorum.tryAcquireFenced!(claim).catch(() => undefined);
  // Let the remaining requests finish before the next attempt.
  for (let steps = 0; steps < 12; steps++) await undefined;
  if (reply?.granted) {
    held++;
    if (reply.fencingToken! <= last) fallen++;
    last = reply.fencingToken!;
    if (random() < 0.7) await quorum.release(claim).catch(() => {});
    else time += TTL_MS;
  } else {
    failed++;
    time += upTo(TTL_MS);
  }
}
say({ type: "done", held, fallen, failed, wiped });
