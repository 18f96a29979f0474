/**
 * How soon is a new process at full speed? Until the runtime has compiled the code that
 * runs often, every library is slower, and one with more code for longer.
 */
import { holdersOf, nextKey, PROCESSES, WAITERS } from "./contended.ts";
import { WorkerPool } from "./worker_pool.ts";
import { type Cell, quantile, type Report, type Settings } from "./harness.ts";

const SUBJECTS = ["bare queue", "ours", "ours, localTurns: 0"];
/** For how long each runs, and the part at both ends that counts. */
const RUN_MS = 7_000;
const PART_MS = 1_000;

/** Acquisitions per second at both ends of one run, by processes that are new. */
interface Rates {
  readonly first: number;
  readonly last: number;
}

/** Measures each subject in processes of its own, once for each round. */
export async function young({ url, quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 3;
  const runMs = quick ? PART_MS : RUN_MS;
  const found = new Map<string, Rates[]>(SUBJECTS.map((it) => [it, []]));
  for (let round = 0; round < rounds; round++) {
    for (const subject of SUBJECTS) {
      found.get(subject)!.push(await runTurn(url, subject, runMs));
    }
  }
  const rows = [...found].map(([lock, all]): Record<string, Cell> => ({
    lock,
    "first second": quantile(all.map(({ first }) => first), 0.5),
    "last second": quantile(all.map(({ last }) => last), 0.5),
  }));
  const title =
    `${WAITERS} waiters in ${PROCESSES} new processes acquire the same ` +
    `lock for ${
      runMs / 1_000
    } s: acquisitions per second; medians of ${rounds} rounds`;
  return { name: "young", title, rows };
}

async function runTurn(
  url: string,
  subject: string,
  runMs: number,
): Promise<Rates> {
  await using pool = await WorkerPool.create(url);
  const workers = Array.from({ length: PROCESSES }, (_, i) => i);
  await pool.open(subject, workers);
  const startAt = pool.now() + 20;
  const to = startAt + runMs;
  const job = {
    ...{ subject, key: nextKey(), waiters: WAITERS / PROCESSES, holdMs: 0 },
    ...{ isOnce: false, startAt, from: startAt, to, stopAt: to },
    drainMs: 10_000,
  };
  const replies = await Promise.all(workers.map((it) => pool.run(it, job)));
  const times = holdersOf(replies).map(({ acquiredAt }) => acquiredAt);
  const rate = (from: number) =>
    times.filter((at) => at >= from && at < from + PART_MS).length /
    PART_MS * 1_000;
  return { first: rate(startAt), last: rate(to - PART_MS) };
}
