/**
 * Four workers compete for one lock. In the first part they don't wait, so they are refused while
 * the lock is taken. In the second part they wait in the queue, and the demo kills one waiter and
 * one holder to show how much that delays the others.
 *
 *     npm run demo
 *     deno task demo
 *     npm run demo -- 20        # runs for at least 20 seconds instead of 9
 */
import process from "node:process";

import {
  type Event,
  findOverlaps,
  findOvertakings,
  findTransfers,
  type Hold,
  holdsOf,
} from "./check.ts";
import {
  type Environment,
  openEnvironment,
  type Worker,
} from "./environment.ts";
import { type Report, TTL } from "./jobs.ts";
import {
  bold,
  dim,
  inMs,
  inSeconds,
  LEGEND,
  red,
  type RowEvent,
  Screen,
} from "./screen.ts";

const NAMES = ["ada", "bob", "cyd", "dee"];
/** This is longer than any worker has to wait. */
const WAIT_MS = 30_000;
/** A hold that leaves enough time to kill a worker, and still ends well within the ttl. */
const LONG_HOLD_MS = 1_100;
const seconds = Number(process.argv[2] ?? 9);
if (!(seconds > 0 && seconds <= 3600)) {
  console.error(
    "Pass the duration in seconds, up to 3600, for example: npm run demo -- 20",
  );
  process.exit(2);
}

/** Stops the demo early. The reason is an error, or null if the user stopped it. */
const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM", "SIGHUP"] as const) {
  process.on(name, () => {
    // A second signal exits immediately, and leaves the cleanup to the "exit" handlers.
    if (stop.signal.aborted) process.exit(130);
    stop.abort(null);
  });
}
// The reader has closed the pipe, as in `npm run demo | head`.
process.stdout.on("error", () => stop.abort(null));

const screen = new Screen(NAMES);
process.exitCode = await main();

async function main(): Promise<number> {
  let environment: Environment | undefined;
  try {
    environment = await openEnvironment();
    for (const line of environment.introduction) screen.print(line);
    screen.print(dim(`\n${LEGEND}`));
    const run = await runWorkers(environment);
    printTable(environment, run);
    return await printChecks(environment, run) ? 0 : 1;
  } catch (error) {
    screen.end();
    if (error === null) screen.print("\nStopped.");
    else screen.print(red(`\nThe demo failed: ${(error as Error).message}`));
    return error === null ? 130 : 1;
  } finally {
    await environment?.close();
  }
}

/** A worker's own report, or the fact that the demo has killed it. */
type WorkerEvent = Report | Extract<RowEvent, { type: "killed" }>;

type Run = Awaited<ReturnType<typeof runWorkers>>;

/** Runs both parts. Returns all events, and separately the ones around the two kills. */
async function runWorkers(environment: Environment) {
  const events: Event[] = [];
  /** The names of the waiters, in order of arrival. */
  const waiters: string[] = [];
  const listeners = new Set<(name: string, event: WorkerEvent) => void>();
  const record = (name: string, event: WorkerEvent) => {
    events.push({ worker: name, type: event.type, at: event.at });
    const index = waiters.indexOf(name);
    if (index >= 0) waiters.splice(index, 1);
    if (event.type === "waiting") waiters.push(name);
    else screen.add(name, event);
    for (const listener of [...listeners]) listener(name, event);
  };
  const onError = (error: Error) => stop.abort(error);

  /** Waits for the next event that matches, and returns it with its worker's name. */
  const next = (matches: (name: string, event: WorkerEvent) => boolean) =>
    unlessStopped<{ name: string } & WorkerEvent>((resolve) => {
      const listener = (name: string, event: WorkerEvent) => {
        if (!matches(name, event)) return;
        listeners.delete(listener);
        resolve({ name, ...event });
      };
      listeners.add(listener);
    });
  const nextOf = (worker: string, ...types: WorkerEvent["type"][]) =>
    next((name, { type }) => name === worker && types.includes(type));
  const nextAcquisition = () => next((_, { type }) => type === "acquired");

  const workers = await unlessStopped<Worker[]>((resolve, reject) => {
    const starting = NAMES.map((name) =>
      environment.startWorker(name, { onReport: record, onError })
    );
    Promise.all(starting).then(resolve, reject);
  });
  const kill = async (name: string) => {
    const worker = workers.find((worker) => worker.name === name)!;
    const at = Date.now();
    worker.kill();
    record(name, { type: "killed", at, label: environment.killLabel });
    // The log gets this entry before the next acquisition, because another worker still holds
    // the lock, or the killed holder's lease is still running.
    await Promise.all([
      environment.appendToLog(`killed ${name}`),
      worker.exited,
    ]);
    return { name, at };
  };

  const startedAt = Date.now();
  screen.startPart([
    "1. Without waitMs, a caller is refused immediately if the lock is taken.",
    "The error suggests how soon to retry, which is shown in parentheses.",
  ], startedAt);
  const tryRepeatedly = async ({ name, send }: Worker) => {
    while (Date.now() - startedAt < Math.min(seconds * 150, 2_000)) {
      send({ waitMs: 0, holdMs: randomBetween(300, 500) });
      await nextOf(name, "refused", "released", "lost");
      await sleep(randomBetween(200, 500));
    }
  };
  await Promise.all(workers.map(tryRepeatedly));

  screen.startPart([
    "2. With waitMs, callers wait in a queue. The demo kills a waiter, then a holder.",
    '"+2ms" is the time since the previous holder released the lock or was killed.',
  ], startedAt);
  let useLongHolds = false;
  let isOver = false;
  /** Resolves when the worker has a position in the queue, or has acquired the lock. */
  const joinQueue = async ({ name, send }: Worker) => {
    const waiting = nextOf(name, "waiting");
    const holdMs = useLongHolds ? LONG_HOLD_MS : randomBetween(300, 500);
    send({ waitMs: WAIT_MS, holdMs });
    const { at } = await waiting;
    for (;;) {
      await sleep(5);
      const queue = await environment.readQueue?.();
      const position = (queue?.map((it) => it.name) ?? waiters).indexOf(name) +
        1;
      // The worker may already have acquired the lock.
      if (!waiters.includes(name)) return;
      if (position > 0) {
        return screen.add(name, { type: "queued", at, position });
      }
    }
  };
  // The workers join the queue one at a time, so that their order of arrival is certain.
  let arrivals = Promise.resolve();
  const waitRepeatedly = async (worker: Worker) => {
    while (!isOver) {
      const ending = nextOf(worker.name, "released", "lost", "killed");
      arrivals = arrivals.then(() => joinQueue(worker));
      const [{ type }] = await Promise.all([ending, arrivals]);
      if (type === "killed") return;
      await sleep(randomBetween(100, 400));
    }
  };
  /**
   * Waits until the first waiter has subscribed, because only then can the server see it die. On a
   * server without notifications, this gives up in time for the kill to precede the release.
   */
  const waitForFirstSubscription = async () => {
    const deadline = Date.now() + LONG_HOLD_MS / 2;
    while (Date.now() < deadline) {
      const [first] = await environment.readQueue?.() ?? [];
      if (first === undefined || first.isNotifiable) return;
      await sleep(5);
    }
  };
  const killWaiterAndHolder = async () => {
    await sleep(startedAt + seconds * 400 - Date.now());
    useLongHolds = true;
    const holder = await next((_, event) =>
      event.type === "acquired" && event.holdMs === LONG_HOLD_MS &&
      waiters.length > 1
    );
    // The waiters arrived after this holder, so their holds will be long too.
    useLongHolds = false;
    await Promise.all([sleep(100), waitForFirstSubscription()]);
    // Kill the first waiter, which would have been the next holder.
    const [killedWaiter, release, afterWaiter] = await Promise.all([
      kill(waiters[0]),
      nextOf(holder.name, "released", "lost"),
      nextAcquisition(),
    ]);
    await sleep(200);
    const [killedHolder, afterHolder] = await Promise.all([
      kill(afterWaiter.name),
      nextAcquisition(),
    ]);
    await sleep(startedAt + seconds * 1000 - Date.now());
    isOver = true;
    return { killedWaiter, release, afterWaiter, killedHolder, afterHolder };
  };
  const [kills] = await Promise.all([
    killWaiterAndHolder(),
    ...workers.map(waitRepeatedly),
  ]);

  const killed = [kills.killedWaiter.name, kills.killedHolder.name];
  for (const { name, send } of workers) {
    if (!killed.includes(name)) send("stop");
  }
  await unlessStopped((resolve) => {
    Promise.all(workers.map((worker) => worker.exited)).then(resolve);
    setTimeout(resolve, 3_000).unref();
  });
  screen.end();
  return { startedAt, events, ...kills };
}

/** Prints the totals of each worker. */
function printTable(
  { killLabel }: Environment,
  { startedAt, events, killedWaiter, killedHolder }: Run,
): void {
  const holds = holdsOf(events);
  const refusals = events.filter(({ type }) => type === "refused");
  screen.print("\nSummary\n");
  screen.print(dim("      worker  acquired   refused     waited       held"));
  for (const name of NAMES) {
    const own = holds.filter(({ worker }) => worker === name);
    const sum = (msOf: (hold: Hold) => number) =>
      inSeconds(own.reduce((ms, hold) => ms + msOf(hold), 0));
    const kill = [killedWaiter, killedHolder].find((it) => it.name === name);
    screen.print([
      `      ${screen.name(name, 6)}`,
      `${own.length}`.padStart(10),
      `${refusals.filter(({ worker }) => worker === name).length}`.padStart(10),
      sum((hold) => hold.from - (hold.waitingSince ?? hold.from)).padStart(11),
      sum(({ from, to }) => to - from).padStart(11),
      kill ? `   ${killLabel} at ${inSeconds(kill.at - startedAt)}` : "",
    ].join(""));
  }
  screen.print([
    `      ${"total".padEnd(6)}`,
    `${holds.length}`.padStart(10),
    `${refusals.length}`.padStart(10),
  ].join(""));
  screen.print();
}

/** Checks the run and prints the findings. Returns whether all checks passed. */
async function printChecks(
  environment: Environment,
  { events, killedWaiter, release, afterWaiter, killedHolder, afterHolder }:
    Run,
): Promise<boolean> {
  const { key, logName } = environment;
  const reported = holdsOf(events);
  const log = (await environment.readLog()).map(parseLogEntry);
  const logged = holdsOf(log);
  const leftovers = await environment.findLeftovers();

  const violations = [
    ...describeOverlaps(reported, "their own reports"),
    ...describeOverlaps(logged, logName),
  ];
  if (reported.length !== logged.length) {
    violations.push(
      `The workers reported ${reported.length} holds, but the log has ${logged.length}.`,
    );
  }
  if (violations.length === 0) {
    printFinding(
      `Mutual exclusion: none of the ${reported.length} holds overlapped.`,
      `This was checked against the workers' reports and ${logName}.`,
    );
  } else printFinding(red("FAILED: mutual exclusion"), ...violations);
  const lost = reported.filter((hold) => hold.isLost).length;
  if (lost > 0) {
    printFinding(
      `The lock was lost during ${lost} of the holds.`,
      "The holder was paused for longer than the ttl, and was notified of that.",
    );
  }

  const overtakings = findOvertakings(log);
  if (overtakings.length === 0) {
    const waits = logged.filter((hold) => hold.waitingSince !== undefined);
    printFinding(
      `Fairness: all ${waits.length} calls that waited were served in order of arrival.`,
      `No waiter was overtaken, according to ${logName}.`,
    );
  } else {
    printFinding(
      red("FAILED: waiters were served out of order"),
      ...overtakings.map(([worker, other]) => `${worker} overtook ${other}.`),
    );
  }

  const gaps = findTransfers(reported).map(([a, b]) => b.from - a.to)
    .sort((a, b) => a - b);
  if (gaps.length > 0) {
    const median = inMs(gaps[gaps.length >> 1]);
    printFinding(
      `The median time from a release to the next holder was ${median}.`,
      `The slowest of ${gaps.length} took ${inMs(gaps.at(-1)!)}.`,
    );
  }

  const waiterDelay = inMs(afterWaiter.at - release.at);
  printFinding(
    `Killing ${killedWaiter.name} while it waited delayed the queue by ${waiterDelay}.`,
    `That is the time from ${release.name}'s release until ${afterWaiter.name} acquired the lock.`,
  );
  const holderDelay = inMs(afterHolder.at - killedHolder.at);
  const expiresAt = afterWaiter.at + TTL * 1000;
  const leaseLeft = inMs(Math.max(0, expiresAt - killedHolder.at));
  printFinding(
    `Killing ${killedHolder.name} while it held the lock delayed the queue by ${holderDelay}.`,
    `Its lease expired after ${leaseLeft}, and then ${afterHolder.name} acquired the lock.`,
  );

  if (leftovers.length === 0) {
    printFinding(
      "Nothing was left behind.",
      `The key ${key} and its queue were removed.`,
    );
  } else printFinding(red("FAILED: keys were left behind"), ...leftovers);
  return [violations, overtakings, leftovers].every((it) => it.length === 0);
}

function printFinding(finding: string, ...details: string[]): void {
  screen.print(`  ${bold(finding)}`);
  for (const detail of details) screen.print(dim(`      ${detail}`));
}

function describeOverlaps(holds: readonly Hold[], source: string): string[] {
  return findOverlaps(holds).map(([a, b]) =>
    `${a.worker} and ${b.worker} both held the lock, according to ${source}.`
  );
}

/** The log has no times, so an entry's index serves as its time. */
function parseLogEntry(entry: string, index: number): Event {
  const [type, worker] = entry.split(" ");
  return { worker, type: type as Event["type"], at: index };
}

function randomBetween(min: number, max: number): number {
  return min + Math.random() * (max - min);
}

function sleep(ms: number): Promise<void> {
  let timer: ReturnType<typeof setTimeout>;
  return unlessStopped<void>((resolve) =>
    timer = setTimeout(resolve, Math.max(0, ms))
  )
    .finally(() => clearTimeout(timer));
}

/** Like `new Promise(start)`, but the promise also rejects when the demo is stopped. */
function unlessStopped<T>(
  start: (
    resolve: (value: T) => void,
    reject: (error: unknown) => void,
  ) => void,
): Promise<T> {
  const { signal } = stop;
  return new Promise<T>((resolve, reject) => {
    if (signal.aborted) return reject(signal.reason);
    const onAbort = () => reject(signal.reason);
    signal.addEventListener("abort", onAbort, { once: true });
    const cleanUp = () => signal.removeEventListener("abort", onAbort);
    start(
      (value) => (cleanUp(), resolve(value)),
      (error) => (cleanUp(), reject(error)),
    );
  });
}
