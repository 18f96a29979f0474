/** Lets waiters in several processes compete for one key, and evaluates their logs. */
import { Buffer } from "node:buffer";
import process from "node:process";

import { now } from "./clock.ts";
import type { Reply } from "./contended_worker.ts";
import { quantile } from "./harness.ts";
import type { WorkerPool } from "./worker_pool.ts";

export const PROCESSES = 4;

/** The other libraries, by their names in contended_worker.ts. All of them poll. */
export const PEERS = [
  "redlock 5",
  "redis-semaphore",
  "redlock-universal",
  "@redis-kit/lock",
];

/** The number of columns in a log of contended_worker.ts. */
const COLUMNS = 4;

/** One run of one subject, in which each waiter acquires the lock repeatedly. */
export interface Turn {
  readonly subject: string;
  /** The number of waiters in all processes together. */
  readonly waiters: number;
  /** How many may hold the lock concurrently. The default is 1. */
  readonly permits?: number;
  readonly holdMs: number;
  /** The start of a turn doesn't count, because the queue is still filling. */
  readonly leadMs: number;
  /** The length of the part that counts. */
  readonly windowMs: number;
  /** How long the remaining waiters get to finish after the window. */
  readonly drainMs: number;
}

/** One acquisition, with times in milliseconds on the shared clock. */
export interface Acquisition {
  readonly waiter: number;
  readonly requestedAt: number;
  readonly acquiredAt: number;
  /** When the holder called for the release. */
  readonly releasedAt: number;
}

/** What happened in a turn, whose window lasted from `from` until `to`. */
export interface History {
  readonly waiters: number;
  readonly from: number;
  readonly to: number;
  /** All acquisitions in order, including those outside the window. */
  readonly acquisitions: readonly Acquisition[];
  readonly commandsPerLock: number;
  /** How many waiters had not finished when `drainMs` ran out. */
  readonly stillWaiting: number;
}

/** The throughput and fairness within the window of a turn. */
export interface Figures {
  readonly acquisitionsPerS: number;
  readonly commandsPerLock: number;
  /** How often the unluckiest waiter got the lock. A fair share is 1. */
  readonly worstOffShare: number;
  /** How many waiters never got the lock. */
  readonly starved: number;
  readonly waitMs: number;
  readonly waitP99Ms: number;
}

let keys = 0;

/** Returns an unused key. Its hash tag keeps the key's queue in the same slot. */
export function nextKey(): string {
  return `{bench:contended:${process.pid}:${keys++}}`;
}

/** Rejects if a waiter failed, or if the lock had too many holders. */
export async function runTurn(pool: WorkerPool, turn: Turn): Promise<History> {
  const { subject, waiters, permits, holdMs, leadMs, windowMs, drainMs } = turn;
  const workers = Array.from({ length: PROCESSES }, (_, i) => i);
  await pool.open(subject, workers);
  const startAt = now() + 20;
  const from = startAt + leadMs;
  const to = from + windowMs;
  const job = {
    subject,
    key: nextKey(),
    waiters: waiters / PROCESSES,
    holdMs,
    isOnce: false,
    // The waiters continue briefly, so that the end of the window is like the rest of it.
    startAt,
    from,
    to,
    stopAt: to + 20,
    drainMs,
  };
  let replies: Reply[];
  try {
    replies = await Promise.all(workers.map((it) => pool.run(it, job)));
  } catch (error) {
    await pool.restart();
    throw error;
  }
  const total = (what: "commands" | "acquisitions" | "stillWaiting") =>
    replies.reduce((sum, reply) => sum + reply[what], 0);
  const stillWaiting = total("stillWaiting");
  // A waiter that is still polling would disturb the next subject.
  if (stillWaiting > 0) await pool.restart();
  return {
    waiters,
    from,
    to,
    stillWaiting,
    acquisitions: readLogs(replies, permits),
    commandsPerLock: total("commands") / total("acquisitions"),
  };
}

/** Merges the workers' logs in order of acquisition. Throws if the lock had too many holders. */
export function readLogs(
  replies: readonly Pick<Reply, "log">[],
  permits = 1,
): Acquisition[] {
  const all: Acquisition[] = [];
  for (const [worker, { log }] of replies.entries()) {
    // The bytes are copied, because a Float64Array needs an aligned buffer.
    const bytes = new Uint8Array(Buffer.from(log, "base64"));
    const numbers = new Float64Array(bytes.buffer);
    for (let at = 0; at < numbers.length; at += COLUMNS) {
      const [index, requestedAt, acquiredAt, releasedAt] = numbers
        .subarray(at, at + COLUMNS);
      const waiter = index * PROCESSES + worker;
      all.push({ waiter, requestedAt, acquiredAt, releasedAt });
    }
  }
  all.sort((a, b) => a.acquiredAt - b.acquiredAt);
  const releases = all.map((it) => it.releasedAt).sort((a, b) => a - b);
  for (let i = permits; i < all.length; i++) {
    const overlapMs = releases[i - permits] - all[i].acquiredAt;
    if (overlapMs > 0) {
      throw new Error(
        `${permits + 1} holders overlapped for ${overlapMs.toFixed(3)} ms`,
      );
    }
  }
  return all;
}

export function figuresOf(history: History): Figures {
  const { waiters, from, to, acquisitions, commandsPerLock } = history;
  const counts = new Map<number, number>();
  const waits: number[] = [];
  for (const { waiter, requestedAt, acquiredAt } of acquisitions) {
    if (acquiredAt < from || acquiredAt >= to) continue;
    counts.set(waiter, (counts.get(waiter) ?? 0) + 1);
    waits.push(acquiredAt - requestedAt);
  }
  const starved = waiters - counts.size;
  const fairShare = waits.length / waiters;
  return {
    acquisitionsPerS: waits.length / (to - from) * 1000,
    commandsPerLock,
    worstOffShare: starved > 0 ? 0 : Math.min(...counts.values()) / fairShare,
    starved,
    waitMs: quantile(waits, 0.5),
    waitP99Ms: quantile(waits, 0.99),
  };
}
