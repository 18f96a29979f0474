/** The faults of a soak. Each is over when it resolves. */
import { pick, type Random } from "./kinds.ts";
import type { Fault } from "./site.ts";
import type { Worker } from "./worker.ts";

/** A fault that happened; times are in ms on the register's clock. */
export interface FaultRecord {
  readonly fault: string;
  readonly from: number;
  readonly to: number;
}

/** Longer than any lease. */
export const LONGEST_MS = 2_500;

/** Resolves after so many milliseconds. */
export function sleep(ms: number): Promise<void> {
  return new Promise((done) => setTimeout(done, ms));
}

/** The faults between the workers and the servers. */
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
 * The faults of the workers.
 *
 * @param replace Kills one, and starts another one in its place.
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

/** Causes one random fault of a list after the other; gives what happened. */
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
    // A bundler may have added a number.
    const name = fault.name.replace(/\d+$/, "");
    records.push({ fault: name, from, to: now() });
  }
}
