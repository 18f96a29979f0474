/**
 * Measures how a lock passes between processes. Each process has only one waiter, so no library
 * can save a round trip by passing the lock to another waiter in the same process.
 */
import {
  figuresOf,
  type History,
  PEERS,
  PROCESSES,
  runTurn,
} from "./contention.ts";
import {
  type Cell,
  medianOf,
  quantile,
  type Report,
  type Settings,
  takeTurns,
} from "./harness.ts";
import { WorkerPool } from "./worker_pool.ts";

const SUBJECTS = ["bare queue", "ours", ...PEERS];
const HOLD_MS = 5;
const WARM_UP_MS = 5_000;

/** How the lock changed hands during the measured period, which we call the window. */
export interface Successions {
  /** The median time from a call to release the lock until the next holder runs. */
  readonly gapMs: number;
  /** The share of acquisitions in which the lock went to a different waiter. */
  readonly movedShare: number;
  /** Only the part of a wait that lies within the window counts. */
  readonly longestWaitMs: number;
}

export async function succession({ url, quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 7;
  const windowMs = quick ? 500 : 3_000;
  await using pool = await WorkerPool.create(url);
  const measure = async (subject: string, isWarmUp: boolean) => {
    const history = await runTurn(pool, {
      subject,
      waiters: PROCESSES,
      holdMs: HOLD_MS,
      leadMs: 300,
      windowMs: isWarmUp && !quick ? WARM_UP_MS : windowMs,
      drainMs: 10_000,
    });
    // The history contains only waits that have ended. If a waiter is still waiting, we would
    // report a longest wait that is too short.
    if (history.stillWaiting > 0) {
      throw new Error(`A waiter of ${subject} never got the lock`);
    }
    return { ...figuresOf(history), ...successionsOf(history) };
  };
  const measured = await takeTurns(SUBJECTS, rounds, measure);
  const rows = measured.map((turns, i): Record<string, Cell> => ({
    lock: SUBJECTS[i],
    "acquisitions/s": medianOf(turns, "acquisitionsPerS"),
    "gap µs": medianOf(turns, "gapMs") * 1_000,
    "moved share": medianOf(turns, "movedShare"),
    "longest wait ms": medianOf(turns, "longestWaitMs"),
    "worst-off share": medianOf(turns, "worstOffShare"),
  }));
  const title = `${PROCESSES} processes with one waiter each hold the same ` +
    `lock for ${HOLD_MS} ms; medians of ${rounds} rounds of ${windowMs} ms`;
  const setup = { processes: PROCESSES, holdMs: HOLD_MS, rounds, windowMs };
  return { name: "succession", title, setup, rows };
}

export function successionsOf(
  { from, to, acquisitions }: Pick<History, "from" | "to" | "acquisitions">,
): Successions {
  const gaps: number[] = [];
  let moves = 0;
  let longestWaitMs = 0;
  for (
    const [i, { waiter, requestedAt, acquiredAt }] of acquisitions.entries()
  ) {
    // A starved waiter gets the lock only after the window, and its wait must count too.
    const waitMs = Math.min(acquiredAt, to) - Math.max(requestedAt, from);
    longestWaitMs = Math.max(longestWaitMs, waitMs);
    if (i === 0 || acquiredAt < from || acquiredAt >= to) continue;
    const previous = acquisitions[i - 1];
    gaps.push(acquiredAt - previous.releasedAt);
    if (waiter !== previous.waiter) moves++;
  }
  const gapMs = quantile(gaps, 0.5);
  return { gapMs, movedShare: moves / gaps.length, longestWaitMs };
}
