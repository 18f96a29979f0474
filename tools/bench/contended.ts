/**
 * How do libraries compare when many want the same lock? 64 waiters in 4
 * processes take it again and again: how often it is acquired, how fairly, and at
 * how many commands. Then what it costs merely to wait.
 */
import { Buffer } from "node:buffer";
import process from "node:process";

import type { Reply } from "./contended_worker.ts";
import { WorkerPool } from "./worker_pool.ts";
import { type Cell, quantile, type Report, type Settings } from "./harness.ts";

export const PROCESSES = 4;
export const WAITERS = 64;
/** How long each holds the lock. */
const HOLDS_MS = [0, 5];
/** How many wait behind a lock that is held for long, and how long it is. */
const IDLE_WAITERS = 100;
const IDLE_MS = 5_000;

/** The ways of locking that contended_worker.ts knows. */
const OURS = ["ours", "ours, localTurns: 0"];
const PEERS = [
  "redlock 5",
  "redis-semaphore",
  "redlock-universal",
  "@redis-kit/lock",
];
const SUBJECTS = ["bare queue", ...OURS, ...PEERS];

/**
 * For how long each runs before it counts: so long it takes until the runtime has
 * compiled a library, and its rate stays the same.
 */
const WARM_UP_MS = 5_000;

/** How many columns the logs of contended_worker.ts have. */
const COLUMNS = 4;

/** What one subject came to in one round. */
interface Figures {
  readonly acquisitionsPerS: number;
  readonly commands: number;
  /** How often the unluckiest waiter got the lock, as a part of an equal share. */
  readonly leastShare: number;
  /** How many waiters never got it. */
  readonly starved: number;
  readonly waitMs: number;
  readonly waitP99Ms: number;
}

export async function contended(
  { url, quick }: Settings,
): Promise<readonly Report[]> {
  // Polling libraries leave waiters behind and are restarted; the queues stay warm.
  await using queues = await WorkerPool.create(url);
  await using peers = await WorkerPool.create(url);
  const rounds = quick ? 1 : 3;
  const rows: Record<string, Cell>[] = [];
  for (const holdMs of HOLDS_MS) {
    const found = new Map<string, Figures[]>(SUBJECTS.map((it) => [it, []]));
    const failures = new Map<string, string>();
    // The first round is for warming up.
    for (let round = -1; round < rounds; round++) {
      for (const subject of orderOf(round + 1, SUBJECTS)) {
        if (failures.has(subject)) continue;
        try {
          const pool = PEERS.includes(subject) ? peers : queues;
          const leastMs = round < 0 && !quick ? WARM_UP_MS : 0;
          const figures = await runTurn(pool, subject, holdMs, quick, leastMs);
          if (round >= 0) found.get(subject)!.push(figures);
        } catch (error) {
          failures.set(subject, String(error).split("\n")[0]);
        }
      }
    }
    for (const [lock, all] of found) {
      const failure = failures.get(lock);
      const of = (figure: keyof Figures) =>
        quantile(all.map((one) => one[figure]), 0.5);
      rows.push({
        "hold ms": holdMs,
        lock,
        ...failure === undefined
          ? {
            "acquisitions/s": of("acquisitionsPerS"),
            "commands per lock": of("commands"),
            "worst-off share": of("leastShare"),
            starved: of("starved"),
            "wait p50 ms": of("waitMs"),
            "wait p99 ms": of("waitP99Ms"),
          }
          : { "acquisitions/s": `failed: ${failure}` },
      });
    }
  }
  const title =
    `${WAITERS} waiters in ${PROCESSES} processes acquire the same ` +
    `lock repeatedly; medians of ${rounds} rounds`;
  return [{ name: "contended", title, rows }, await idle(peers)];
}

function orderOf<T>(round: number, all: readonly T[]): T[] {
  const order = all.map((_, i) => all[(i + round) % all.length]);
  return round % 2 === 0 ? order : order.reverse();
}

let keys = 0;
/** Another key, in the slot of its own queue. */
export const nextKey = (): string =>
  `{bench:contended:${process.pid}:${keys++}}`;

/** One round of one subject. */
async function runTurn(
  pool: WorkerPool,
  subject: string,
  holdMs: number,
  isShort: boolean,
  leastMs = 0,
): Promise<Figures> {
  // Each waiter has to have had the lock some times before unequal is unfair.
  const cycleMs = WAITERS * holdMs;
  const leadMs = 500 + cycleMs;
  const windowMs = Math.max(
    leastMs,
    isShort ? 300 : 1_000,
    cycleMs * (isShort ? 2 : 7),
  );
  const workers = Array.from({ length: PROCESSES }, (_, i) => i);
  await pool.open(subject, workers);
  const startAt = pool.now() + 20;
  const from = startAt + leadMs;
  const to = from + windowMs;
  const job = {
    subject,
    key: nextKey(),
    waiters: WAITERS / PROCESSES,
    holdMs,
    isOnce: false,
    // On for a while, so that the end of the window is like the rest of it.
    ...{ startAt, from, to, stopAt: to + 20 },
    // In a queue everybody is served; who polls may never be.
    drainMs: PEERS.includes(subject) ? 300 : 10_000,
  };
  let replies: Reply[];
  try {
    replies = await Promise.all(workers.map((it) => pool.run(it, job)));
  } catch (error) {
    await pool.restart();
    throw error;
  }
  // Whoever still polls would disturb the next subject.
  if (replies.some(({ stillWaiting }) => stillWaiting > 0)) {
    await pool.restart();
  }
  return figuresOf(replies, from, to);
}

/** One time that somebody had the lock. */
export interface Held {
  readonly waiter: number;
  readonly requestedAt: number;
  readonly acquiredAt: number;
  readonly releasedAt: number;
}

/** Everybody who had the lock, one after the other; throws if two had it. */
export function holdersOf(replies: readonly Reply[]): Held[] {
  const all: Held[] = [];
  replies.forEach(({ log }, worker) => {
    // A copy, as it has to begin where a number may.
    const rows = new Float64Array(
      new Uint8Array(Buffer.from(log, "base64")).buffer,
    );
    for (let at = 0; at < rows.length; at += COLUMNS) {
      const [waiter, requestedAt, acquiredAt, releasedAt] = rows.subarray(
        at,
        at + COLUMNS,
      );
      all.push({
        waiter: waiter * PROCESSES + worker,
        requestedAt,
        acquiredAt,
        releasedAt,
      });
    }
  });
  all.sort((one, other) => one.acquiredAt - other.acquiredAt);
  for (let i = 1; i < all.length; i++) {
    const overlapMs = all[i - 1].releasedAt - all[i].acquiredAt;
    if (overlapMs > 0) {
      throw new Error(`Two holders overlapped for ${overlapMs.toFixed(3)} ms`);
    }
  }
  return all;
}

function figuresOf(
  replies: readonly Reply[],
  from: number,
  to: number,
): Figures {
  const times = new Map<number, number>();
  const waits: number[] = [];
  for (const { waiter, requestedAt, acquiredAt } of holdersOf(replies)) {
    if (acquiredAt < from || acquiredAt >= to) continue;
    times.set(waiter, (times.get(waiter) ?? 0) + 1);
    waits.push(acquiredAt - requestedAt);
  }
  const sum = (what: "commands" | "acquisitions") =>
    replies.reduce((sum, reply) => sum + reply[what], 0);
  const starved = WAITERS - times.size;
  const least = starved > 0 ? 0 : Math.min(...times.values());
  return {
    acquisitionsPerS: waits.length / (to - from) * 1000,
    commands: sum("commands") / sum("acquisitions"),
    leastShare: least / (waits.length / WAITERS),
    starved,
    waitMs: quantile(waits, 0.5),
    waitP99Ms: quantile(waits, 0.99),
  };
}

/** What it costs to wait while nothing happens, one subject after the other. */
async function idle(pool: WorkerPool): Promise<Report> {
  const rows: Record<string, Cell>[] = [];
  for (const lock of [OURS[0], ...PEERS]) {
    await pool.open(lock, [0, 1]);
    const startAt = pool.now() + 50;
    const stopAt = startAt + IDLE_MS;
    const job = { subject: lock, key: nextKey(), drainMs: 20_000, stopAt };
    const [waiting, holding] = await Promise.all([
      pool.run(0, {
        ...job,
        ...{ waiters: IDLE_WAITERS, holdMs: 0, isOnce: true },
        ...{ startAt: startAt + 200, from: startAt + 700, to: stopAt - 50 },
      }),
      // By a process whose commands are not counted.
      pool.run(1, {
        ...job,
        ...{ waiters: 1, holdMs: IDLE_MS, isOnce: true },
        ...{ startAt, from: startAt, to: stopAt },
      }),
    ]);
    const [holder, ...others] = holdersOf([waiting, holding]);
    rows.push({
      lock,
      "commands/s": waiting.commands / waiting.seconds,
      "first served, ms": others[0].acquiredAt - holder.releasedAt,
      "last served, ms": others.at(-1)!.acquiredAt - holder.releasedAt,
    });
  }
  const title = `${IDLE_WAITERS} waiters in one process, behind a lock that ` +
    `another process holds for ${IDLE_MS / 1000} s`;
  return { name: "contended_idle", title, rows };
}
