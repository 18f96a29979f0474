/** The network and process faults of a soak. A fault is over when its promise resolves. */
import { sleep } from "../../support/time/sleep.ts";
import { pick, type Random } from "./kinds.ts";
import type { Fault } from "./site.ts";
import type { Worker } from "./worker.ts";

/** The record of one fault. Times are in ms on the register's clock. */
export interface FaultRecord {
  readonly fault: string;
  readonly from: number;
  readonly to: number;
}

/** The maximum duration of a fault, which is longer than any lease in a soak. */
export const LONGEST_MS = 2_500;

/** Returns the faults of the network between the workers and the servers. */
export function networkFaults(workers: readonly Worker[]): readonly Fault[] {
  return [
    function cut(random) {
      pick(pick(workers, random).links, random).cut();
    },
    async function loseReply(random) {
      const [link] = pick(workers, random).links;
      await Promise.race([link.dropRepliesAfter("soak:"), sleep(1_000)]);
    },
    async function halfOpen(random) {
      const link = pick(pick(workers, random).links, random);
      link.hold(true);
      await sleep(LONGEST_MS * random());
      link.hold(false);
    },
    async function slowReplies(random) {
      const link = pick(pick(workers, random).links, random);
      link.delayReplies(300 * random());
      await sleep(LONGEST_MS * random());
      link.delayReplies(0);
    },
  ];
}

/**
 * Returns the faults of the worker processes.
 *
 * @param replace Kills a worker, and starts a new one in its place.
 */
export function processFaults(
  workers: readonly Worker[],
  replace: (worker: Worker, random: Random) => Promise<void>,
): readonly Fault[] {
  return [
    async function suspend(random) {
      const worker = pick(workers, random);
      worker.suspend();
      await sleep(LONGEST_MS * random());
      worker.resume();
    },
    async function block(random) {
      const ms = LONGEST_MS * random();
      pick(workers, random).block(ms);
      await sleep(ms);
    },
    function kill(random) {
      return replace(pick(workers, random), random);
    },
  ];
}

/** Causes random faults from the list, one at a time, until `endsAt`. Returns their records. */
export async function causeFaults(
  faults: readonly Fault[],
  random: Random,
  endsAt: number,
  now: () => number,
): Promise<FaultRecord[]> {
  const records: FaultRecord[] = [];
  for (;;) {
    await sleep(500 * random());
    if (performance.now() > endsAt) return records;
    const fault = pick(faults, random);
    const from = now();
    await fault(random);
    // A bundler may have appended a number to the function's name.
    const name = fault.name.replace(/\d+$/, "");
    records.push({ fault: name, from, to: now() });
  }
}
