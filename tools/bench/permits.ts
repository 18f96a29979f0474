/**
 * Measures how fully and how fairly waiters in several processes use a semaphore. The ideal is
 * the rate of one loop per permit, without a lock.
 */
import { figuresOf, PROCESSES, runTurn } from "./contention.ts";
import {
  type Cell,
  medianOf,
  quartiles,
  type Report,
  type Settings,
  takeTurns,
} from "./harness.ts";
import { WorkerPool } from "./worker_pool.ts";

const WAITERS = 64;
const HOLD_MS = 5;
/** This must match contended_worker.ts. */
const PERMITS = 8;

const IDEAL = "no lock";
const SUBJECTS = [IDEAL, "ours, permits", "redis-semaphore, Semaphore"];

export async function permits({ url, quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 3;
  const windowMs = quick ? 1_000 : 3_000;
  await using pool = await WorkerPool.create(url);
  const measure = async (subject: string, isWarmUp: boolean) =>
    figuresOf(
      await runTurn(pool, {
        subject,
        waiters: subject === IDEAL ? PERMITS : WAITERS,
        permits: PERMITS,
        holdMs: HOLD_MS,
        leadMs: 500,
        windowMs: isWarmUp ? 500 : windowMs,
        drainMs: 10_000,
      }),
    );
  const measured = await takeTurns(SUBJECTS, rounds, measure);
  const [ideal] = measured;
  const rows = measured.map((turns, i): Record<string, Cell> => {
    const lock = SUBJECTS[i];
    const row = { lock, "acquisitions/s": medianOf(turns, "acquisitionsPerS") };
    if (lock === IDEAL) return row;
    return {
      ...row,
      "share of the ideal": quartiles(
        turns.map(({ acquisitionsPerS }, round) =>
          acquisitionsPerS / ideal[round].acquisitionsPerS
        ),
      ),
      "worst-off share": medianOf(turns, "worstOffShare"),
      "wait p99 ms": medianOf(turns, "waitP99Ms"),
      "commands per lock": medianOf(turns, "commandsPerLock"),
    };
  });
  const title =
    `${WAITERS} waiters in ${PROCESSES} processes share ${PERMITS} ` +
    `permits and hold each for ${HOLD_MS} ms; medians of ${rounds} rounds`;
  return { name: "permits", title, rows };
}
