/**
 * Measures the throughput and fairness of one lock with 64 waiters in 4 processes, and the
 * cost of waiting while the lock stays taken.
 */
import { now } from "./clock.ts";
import {
  type Figures,
  figuresOf,
  nextKey,
  PEERS,
  PROCESSES,
  readLogs,
  runTurn,
} from "./contention.ts";
import {
  type Cell,
  medianOf,
  type Report,
  type Settings,
  takeTurns,
} from "./harness.ts";
import { WorkerPool } from "./worker_pool.ts";

export const WAITERS = 64;
/** The idle waiters wait for a lock that another process holds for `IDLE_MS`. */
const IDLE_WAITERS = 100;
const IDLE_MS = 5_000;

const SUBJECTS = ["bare queue", "ours", "ours, localTurns: 0", ...PEERS];

/** The runtime needs about this long to optimize a library. After that, its rate is stable. */
const WARM_UP_MS = 5_000;

/** Each holder releases the lock immediately. */
export function contended(settings: Settings): Promise<Report> {
  return compete("contended", 0, settings);
}

/** Each holder keeps the lock for 5 ms. */
export function contendedHeld(settings: Settings): Promise<Report> {
  return compete("contended_held", 5, settings);
}

async function compete(
  name: string,
  holdMs: number,
  { url, quick }: Settings,
): Promise<Report> {
  // The peers leave waiters behind, which restarts their processes. The queues have their
  // own processes, so that they stay warm.
  await using queues = await WorkerPool.create(url);
  await using peers = await WorkerPool.create(url);
  const rounds = quick ? 1 : 3;
  const rows: Record<string, Cell>[] = [];
  // The shares mean little until each waiter could have had the lock several times.
  const cycleMs = WAITERS * holdMs;
  const windowMs = quick
    ? Math.max(300, 2 * cycleMs)
    : Math.max(1_000, 7 * cycleMs);
  const failures = new Map<string, string>();
  const measure = async (subject: string, isWarmUp: boolean) => {
    if (failures.has(subject)) return [];
    const isPeer = PEERS.includes(subject);
    try {
      const history = await runTurn(isPeer ? peers : queues, {
        subject,
        waiters: WAITERS,
        holdMs,
        leadMs: 500 + cycleMs,
        windowMs: isWarmUp && !quick ? WARM_UP_MS : windowMs,
        // A queue soon serves every waiter, but polling can take much longer.
        drainMs: isPeer ? 300 : 10_000,
      });
      return [figuresOf(history)];
    } catch (error) {
      failures.set(subject, String(error).split("\n")[0]);
      return [];
    }
  };
  const measured = await takeTurns(SUBJECTS, rounds, measure);
  for (const [i, lock] of SUBJECTS.entries()) {
    const cells = failures.has(lock)
      ? { "acquisitions/s": `failed: ${failures.get(lock)}` }
      : cellsOf(measured[i].flat());
    rows.push({ "hold ms": holdMs, lock, ...cells });
  }
  const title = `${WAITERS} waiters in ${PROCESSES} processes acquire the ` +
    `same lock repeatedly; medians of ${rounds} rounds`;
  return { name, title, rows };
}

function cellsOf(turns: readonly Figures[]): Record<string, Cell> {
  return {
    "acquisitions/s": medianOf(turns, "acquisitionsPerS"),
    "commands per lock": medianOf(turns, "commandsPerLock"),
    "worst-off share": medianOf(turns, "worstOffShare"),
    starved: medianOf(turns, "starved"),
    "wait p50 ms": medianOf(turns, "waitMs"),
    "wait p99 ms": medianOf(turns, "waitP99Ms"),
  };
}

/** Counts the commands that waiters send while the lock stays taken. */
export async function contendedIdle({ url }: Settings): Promise<Report> {
  await using pool = await WorkerPool.create(url);
  const rows: Record<string, Cell>[] = [];
  // The first turn is a warm-up, in which the server caches our scripts.
  for (const lock of ["ours", "ours", ...PEERS]) {
    await pool.open(lock, [0, 1]);
    const startAt = now() + 50;
    const stopAt = startAt + IDLE_MS;
    const job = { subject: lock, key: nextKey(), drainMs: 20_000, stopAt };
    const [waiting, holding] = await Promise.all([
      pool.run(0, {
        ...job,
        waiters: IDLE_WAITERS,
        holdMs: 0,
        isOnce: true,
        startAt: startAt + 200,
        from: startAt + 700,
        to: stopAt - 50,
      }),
      // The holder is a separate process, so that its commands are not counted.
      pool.run(1, {
        ...job,
        waiters: 1,
        holdMs: IDLE_MS,
        isOnce: true,
        startAt,
        from: startAt,
        to: stopAt,
      }),
    ]);
    const [holder, ...others] = readLogs([waiting, holding]);
    rows.push({
      lock,
      "commands/s": waiting.commands / waiting.seconds,
      "first served, ms": others[0].acquiredAt - holder.releasedAt,
      "last served, ms": others.at(-1)!.acquiredAt - holder.releasedAt,
    });
  }
  const title = `${IDLE_WAITERS} waiters in one process, behind a lock that ` +
    `another process holds for ${IDLE_MS / 1000} s`;
  return { name: "contended_idle", title, rows: rows.slice(1) };
}
