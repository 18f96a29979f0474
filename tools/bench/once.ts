/**
 * Measures how soon many callers in several processes get the result of a single run, and how
 * many commands that takes.
 */
import { rm } from "node:fs/promises";
import { pathToFileURL } from "node:url";

import { spawnScript } from "../../tests/support/processes/process.ts";
import { bundleWorker } from "./worker_pool.ts";
import {
  type Cell,
  inRounds,
  quantile,
  type Report,
  type Settings,
} from "./harness.ts";
import type { Job, Reply } from "./once_worker.ts";

const SUBJECTS = ["once()", "a loop, every 100 ms", "a loop, every 10 ms"];
const PROCESSES = 5;
const CALLERS = 500;
const RUN_MS = 300;

export async function onceForAll({ url, quick }: Settings): Promise<Report> {
  const rounds = quick ? 3 : 31;
  const file = await bundleWorker("./once_worker.ts");
  const workers = Array.from(
    { length: PROCESSES },
    () => spawnScript(pathToFileURL(file), [url]),
  );
  const commands = new Map<string, number[]>();
  let serial = 0;
  const measure = async (subject: string) => {
    const key = `bench:once:${++serial}`;
    const callers = CALLERS / PROCESSES;
    const job: Job = { subject, key, callers, runMs: RUN_MS };
    const replies = await Promise.all(workers.map(async (worker) => {
      worker.send(job);
      return await worker.next("served") as unknown as Reply;
    }));
    const ends = replies.flatMap(({ endedAt }) => endedAt ?? []);
    if (ends.length !== 1) {
      throw new Error(`${subject} ran the function ${ends.length} times`);
    }
    const sum = replies.reduce((sum, { commands }) => sum + commands, 0);
    commands.set(subject, [...commands.get(subject) ?? [], sum]);
    return Math.max(...replies.map(({ servedAt }) => servedAt)) - ends[0];
  };
  try {
    await Promise.all(workers.map((worker) => worker.next("ready")));
    const outcomes = await inRounds(SUBJECTS, rounds, measure);
    const rows = outcomes.map(({ absolute }, i): Record<string, Cell> => ({
      "": SUBJECTS[i],
      "ms to the last caller": absolute,
      commands: quantile(commands.get(SUBJECTS[i])!, 0.5),
    }));
    const title = `One run for ${CALLERS} callers in ${PROCESSES} processes: ` +
      "time from its end until the last caller has the result, lower is better; " +
      `median (quartiles) of ${rounds} rounds with a run of ${RUN_MS} ms`;
    return { name: "once", title, rows };
  } finally {
    for (const worker of workers) await worker[Symbol.asyncDispose]();
    await rm(file);
  }
}
