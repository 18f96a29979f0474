/** The command line of the simulation, which `npm run simulate` starts. */
import process from "node:process";
import { parseArgs } from "node:util";

import { plant } from "./mistakes.ts";
import { POSTGRES_MISTAKES } from "./postgres/mistakes.ts";
import { startPostgresEngine } from "./postgres/site.ts";
import { programOf, readSources, type Sources } from "./program.ts";
import { REDIS_MISTAKES } from "./redis/mistakes.ts";
import { startRedisEngine } from "./redis/site.ts";
import { runSchedule } from "./schedule.ts";

const options = parseArgs({
  options: {
    /** How long to keep running schedules. */
    seconds: { type: "string", default: "60" },
    /** The seed of the first schedule. */
    seed: { type: "string", default: `${Math.floor(Math.random() * 2 ** 30)}` },
    /** Runs only the first schedule, and prints its commands, calls and faults. */
    trace: { type: "boolean", default: false },
    /** Plants each mistake in turn, and searches for it for up to `seconds`. */
    mistakes: { type: "boolean", default: false },
    /** Uses PostgreSQL and Supabase instead of Redis. */
    postgres: { type: "boolean", default: false },
  },
}).values;

// Exiting also stops the server.
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.on(signal, () => process.exit(1));
}

const first = numberIn("seed");
const seconds = options.trace ? 0 : numberIn("seconds");
const [engine, mistakes] = options.postgres
  ? [await startPostgresEngine(), POSTGRES_MISTAKES]
  : [await startRedisEngine(), REDIS_MISTAKES];
const sources = await readSources();
const isFine = options.mistakes ? await findMistakes() : await findProblems();
await engine[Symbol.asyncDispose]();
process.exitCode = isFine ? 0 : 1;

/** Runs schedules with consecutive seeds for `seconds`, and yields their results. */
async function* resultsOf(sources: Sources) {
  const program = programOf(sources);
  const print = options.trace ? console.log : undefined;
  const endsAt = performance.now() + seconds * 1_000;
  let seed = first;
  do yield {
    seed,
    ...await runSchedule(program, engine, seed++, print),
  }; while (performance.now() < endsAt);
}

/** Prints the broken guarantees, and returns whether there are none. */
async function findProblems(): Promise<boolean> {
  const sum = { schedules: 0, locks: 0, faults: 0, failed: 0 };
  for await (const { seed, setup, problems, ...counts } of resultsOf(sources)) {
    sum.schedules++;
    sum.locks += counts.locks;
    sum.faults += counts.faults;
    if (problems.size > 0) sum.failed++;
    for (const [kind, detail] of problems) {
      console.log(`seed ${seed} (${setup}): ${kind}: ${detail}`);
    }
  }
  console.log(
    `${sum.schedules} schedules from seed ${first}, ${sum.locks} locks, ` +
      `${sum.faults} faults: ${sum.failed} failed`,
  );
  return sum.failed === 0;
}

/** Prints how soon each planted mistake is found, and returns whether all were found. */
async function findMistakes(): Promise<boolean> {
  let areFound = true;
  for (const [name, mistake] of Object.entries(mistakes)) {
    let outcome: string | undefined;
    for await (
      const { seed, problems } of resultsOf(plant(sources, mistake))
    ) {
      if (problems.size === 0) continue;
      outcome = `"${[...problems.keys()][0]}" in schedule ${seed - first + 1}`;
      break;
    }
    areFound &&= outcome !== undefined;
    console.log(`${name}: ${outcome ?? "NOT FOUND"}`);
  }
  return areFound;
}

function numberIn(name: "seconds" | "seed"): number {
  if (/^\d+$/.test(options[name])) return Number(options[name]);
  throw new Error(`--${name} must be a whole number, got "${options[name]}"`);
}
