/**
 * Measures how soon a new process reaches full speed. Every library is slower until the runtime
 * has optimized its hot code, and a larger library takes longer to optimize.
 */
import { WAITERS } from "./contended.ts";
import { PROCESSES, runTurn } from "./contention.ts";
import { type Cell, medianOf, type Report, type Settings } from "./harness.ts";
import { WorkerPool } from "./worker_pool.ts";

const SUBJECTS = ["bare queue", "ours", "ours, localTurns: 0"];
/** Only the first and the last `PART_MS` of a run count. */
const RUN_MS = 7_000;
const PART_MS = 1_000;

/** The acquisitions per second at the start and at the end of a run. */
interface Rates {
  readonly first: number;
  readonly last: number;
}

export async function young({ url, quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 3;
  const runMs = quick ? PART_MS : RUN_MS;
  const measured = new Map<string, Rates[]>(SUBJECTS.map((it) => [it, []]));
  for (let round = 0; round < rounds; round++) {
    for (const subject of SUBJECTS) {
      measured.get(subject)!.push(await runInNewProcesses(url, subject, runMs));
    }
  }
  const rows = [...measured].map(([lock, runs]): Record<string, Cell> => ({
    lock,
    "first second": medianOf(runs, "first"),
    "last second": medianOf(runs, "last"),
  }));
  const title = `${WAITERS} waiters in ${PROCESSES} new processes acquire ` +
    `the same lock for ${runMs / 1_000} s: acquisitions per second; ` +
    `medians of ${rounds} rounds`;
  return { name: "young", title, rows };
}

async function runInNewProcesses(
  url: string,
  subject: string,
  runMs: number,
): Promise<Rates> {
  await using pool = await WorkerPool.create(url);
  const { acquisitions, from, to } = await runTurn(pool, {
    subject,
    waiters: WAITERS,
    holdMs: 0,
    leadMs: 0,
    windowMs: runMs,
    drainMs: 10_000,
  });
  const rate = (start: number) =>
    acquisitions.filter(({ acquiredAt }) =>
      acquiredAt >= start && acquiredAt < start + PART_MS
    ).length / PART_MS * 1_000;
  return { first: rate(from), last: rate(to - PART_MS) };
}
