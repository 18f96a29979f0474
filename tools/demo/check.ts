/** Checks a list of the demo's events for mutual exclusion and for the order of the queue. */

/** Something that happened to a worker. */
export interface Event {
  worker: string;
  /** A worker that doesn't wait has no "waiting" event before it acquires or is refused. */
  type: "waiting" | "refused" | "acquired" | "released" | "lost" | "killed";
  /** A time, or only an index in the order of events. */
  at: number;
}

/** The period from a worker's acquisition until it released the lock, lost it or was killed. */
export interface Hold {
  readonly worker: string;
  /** When the worker started to wait, or `undefined` if it didn't wait. */
  readonly waitingSince: number | undefined;
  readonly from: number;
  to: number;
  isReleased: boolean;
  /** The worker lost the lock, so `to` is only the time when it noticed that. */
  isLost: boolean;
}

/** Returns the holds in `events`. The events of each worker must be in order. */
export function holdsOf(events: readonly Event[]): Hold[] {
  const holds: Hold[] = [];
  const latest = new Map<string, Hold>();
  const waitingSince = new Map<string, number>();
  for (const { worker, type, at } of events) {
    const hold = latest.get(worker);
    if (type === "waiting") {
      waitingSince.set(worker, at);
    } else if (type === "refused") {
      waitingSince.delete(worker);
    } else if (type === "acquired") {
      const started: Hold = {
        worker,
        waitingSince: waitingSince.get(worker),
        from: at,
        to: Infinity,
        isReleased: false,
        isLost: false,
      };
      waitingSince.delete(worker);
      latest.set(worker, started);
      holds.push(started);
    } else if (hold) {
      hold.to = Math.min(hold.to, at);
      if (type === "released") hold.isReleased = true;
      if (type === "lost") hold.isLost = true;
    }
  }
  return holds;
}

/** Returns the pairs of holds that overlap. Holds that were reported as lost don't count. */
export function findOverlaps(holds: readonly Hold[]): [Hold, Hold][] {
  const pairs: [Hold, Hold][] = [];
  const sorted = holds.filter((hold) => !hold.isLost)
    .sort((a, b) => a.from - b.from || a.to - b.to);
  let lastToEnd: Hold | undefined;
  for (const hold of sorted) {
    if (lastToEnd && hold.from < lastToEnd.to) pairs.push([lastToEnd, hold]);
    if (!lastToEnd || hold.to > lastToEnd.to) lastToEnd = hold;
  }
  return pairs;
}

/** Returns a pair for each time that a worker acquired the lock ahead of an earlier waiter. */
export function findOvertakings(
  events: readonly Event[],
): [worker: string, overtaken: string][] {
  const pairs: [string, string][] = [];
  const queue: string[] = [];
  for (const { worker, type } of events) {
    const index = queue.indexOf(worker);
    if (type === "acquired") {
      // A worker that never joined the queue has overtaken every waiter.
      const ahead = index < 0 ? queue : queue.slice(0, index);
      for (const overtaken of ahead) pairs.push([worker, overtaken]);
    }
    // Any event ends the worker's wait: it acquired the lock, gave up or was killed.
    if (index >= 0) queue.splice(index, 1);
    if (type === "waiting") queue.push(worker);
  }
  return pairs;
}

/** Returns the consecutive holds where one worker released while the next was already waiting. */
export function findTransfers(holds: readonly Hold[]): [Hold, Hold][] {
  const sorted = [...holds].sort((a, b) => a.from - b.from);
  return sorted.slice(1)
    .map((next, i): [Hold, Hold] => [sorted[i], next])
    .filter(([{ isReleased, to }, { waitingSince = to }]) =>
      isReleased && waitingSince < to
    );
}
