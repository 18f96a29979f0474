/**
 * How well is a semaphore used, and how fairly? Many waiters in several processes
 * take one of a few permits again and again. The ideal is the rate of as many
 * loops as there are permits, without a lock.
 */
import { Buffer } from "node:buffer";
import process from "node:process";

import type { Reply } from "./contended_worker.ts";
import { WorkerPool } from "./worker_pool.ts";
import {
  type Cell,
  quantile,
  quartiles,
  type Report,
  type Settings,
} from "./harness.ts";

const PROCESSES = 4;
const WAITERS = 64;
const HOLD_MS = 5;
/** As many as in contended_worker.ts, and the columns of its logs. */
const PERMITS = 8;
const COLUMNS = 4;

const IDEAL = "no lock";
const SUBJECTS = [IDEAL, "ours, permits", "redis-semaphore, Semaphore"];

/** What one subject came to in one round. */
interface Figures {
  readonly acquisitionsPerS: number;
  readonly commands: number;
  /** How often the unluckiest waiter got a permit, as a part of an equal share. */
  readonly leastShare: number;
  readonly waitP99Ms: number;
}

export async function permits({ url, quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 3;
  const windowMs = quick ? 1_000 : 3_000;
  const found = new Map<string, Figures[]>(SUBJECTS.map((it) => [it, []]));
  await using pool = await WorkerPool.create(url);
  // The first round is for warming up.
  for (let round = -1; round < rounds; round++) {
    for (const subject of SUBJECTS) {
      const figures = await runTurn(pool, subject, round < 0 ? 500 : windowMs);
      if (round >= 0) found.get(subject)!.push(figures);
    }
  }
  const ideal = found.get(IDEAL)!;
  const rows = [...found].map(([lock, all]): Record<string, Cell> => {
    const of = (figure: keyof Figures) =>
      quantile(all.map((one) => one[figure]), 0.5);
    const rate = { lock, "acquisitions/s": of("acquisitionsPerS") };
    if (lock === IDEAL) return rate;
    return {
      ...rate,
      "share of the ideal": quartiles(
        all.map(({ acquisitionsPerS }, round) =>
          acquisitionsPerS / ideal[round].acquisitionsPerS
        ),
      ),
      "worst-off share": of("leastShare"),
      "wait p99 ms": of("waitP99Ms"),
      "commands per lock": of("commands"),
    };
  });
  const title =
    `${WAITERS} waiters in ${PROCESSES} processes share ${PERMITS} ` +
    `permits and hold each for ${HOLD_MS} ms; medians of ${rounds} rounds`;
  return { name: "permits", title, rows };
}

let keys = 0;

/** One round of one subject. */
async function runTurn(
  pool: WorkerPool,
  subject: string,
  windowMs: number,
): Promise<Figures> {
  const workers = Array.from({ length: PROCESSES }, (_, i) => i);
  await pool.open(subject, workers);
  const waiters = subject === IDEAL ? PERMITS : WAITERS;
  const startAt = pool.now() + 20;
  const from = startAt + 500;
  const to = from + windowMs;
  const job = {
    subject,
    key: `bench:permits:${process.pid}:${keys++}`,
    waiters: waiters / PROCESSES,
    ...{ holdMs: HOLD_MS, isOnce: false },
    // On for a while, so that the end of the window is like the rest of it.
    ...{ startAt, from, to, stopAt: to + 20, drainMs: 10_000 },
  };
  const replies = await Promise.all(workers.map((it) => pool.run(it, job)));
  return figuresOf(replies, waiters, from, to);
}

/** Throws if more than `PERMITS` were held at once. */
function figuresOf(
  replies: readonly Reply[],
  waiters: number,
  from: number,
  to: number,
): Figures {
  const times = new Map<string, number>();
  const waits: number[] = [];
  const changes: [at: number, by: 1 | -1][] = [];
  for (const [worker, { log }] of replies.entries()) {
    // A copy, as it has to begin where a number may.
    const bytes = new Uint8Array(Buffer.from(log, "base64"));
    const rows = new Float64Array(bytes.buffer);
    for (let at = 0; at < rows.length; at += COLUMNS) {
      const [waiter, requestedAt, acquiredAt, releasedAt] = rows.subarray(
        at,
        at + COLUMNS,
      );
      changes.push([acquiredAt, 1], [releasedAt, -1]);
      if (acquiredAt < from || acquiredAt >= to) continue;
      const who = `${worker}:${waiter}`;
      times.set(who, (times.get(who) ?? 0) + 1);
      waits.push(acquiredAt - requestedAt);
    }
  }
  let held = 0;
  for (const [, by] of changes.sort(([a, x], [b, y]) => a - b || x - y)) {
    held += by;
    if (held > PERMITS) {
      throw new Error(`${held} callers held a permit concurrently`);
    }
  }
  const sum = (what: "commands" | "acquisitions") =>
    replies.reduce((sum, reply) => sum + reply[what], 0);
  const least = times.size < waiters ? 0 : Math.min(...times.values());
  return {
    acquisitionsPerS: waits.length / (to - from) * 1000,
    commands: sum("commands") / sum("acquisitions"),
    leastShare: least / (waits.length / waiters),
    waitP99Ms: quantile(waits, 0.99),
  };
}
