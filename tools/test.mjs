/**
 * The gate: everything that a change must pass, from nothing but Node and npm.
 *
 *     node tools/test.mjs
 *     node tools/test.mjs --only lint,unit
 *     node tools/test.mjs --only bun --files tests/unit
 *     node tools/test.mjs --full
 *
 * `steps.mjs` says what is run. All of it goes through one queue, whatever fails
 * on the way, and nothing is run twice. The last line is the sum.
 */
import process from "node:process";
import { parseArgs } from "node:util";

import {
  bringBrowser,
  bringBun,
  bringDeno,
  bringDenoPackages,
  bringPackages,
  bringPostgres,
  bringRedis,
  bringWorkerd,
  capture,
} from "./bring.mjs";
import { stepsOf } from "./steps.mjs";

/** How many processes run at the same time: they wait more than they compute. */
const AT_ONCE = 8;
/** With `--full` many of them compute, and would starve each other past their limits. */
const FULL_AT_ONCE = 3;
/** What one of them may take: one that hangs must not hang the gate. */
const LIMIT_MS = 600_000;

/** What a process may need, and how it is had; each is brought once. */
const SOURCES = {
  node: () => process.execPath,
  deno: bringDeno,
  bun: bringBun,
  redis: bringRedis,
  browser: bringBrowser,
  postgres: bringPostgres,
  packages: bringPackages,
  denoPackages: bringDenoPackages,
  workerd: bringWorkerd,
};
const brought = {};
const bring = (name) => brought[name] ??= Promise.resolve(SOURCES[name]());

const { only, files, full } = parseArgs({
  options: {
    only: { type: "string" },
    files: { type: "string" },
    full: { type: "boolean" },
  },
}).values;

const env = { ...process.env, NO_COLOR: "1" };
// Node warns when it finds both.
delete env.FORCE_COLOR;
if (full) env.TEST_FULL = "1";

const sum = { passed: 0, failed: 0, skipped: 0 };
await runAll(
  stepsOf({ only: only?.split(","), files: files?.split(","), full }),
);
if (process.env.CI) sum.failed += sum.skipped;
if (sum.passed + sum.failed + sum.skipped === 0) {
  console.log("FAIL nothing was there to run");
  sum.failed++;
}
console.log(`${sum.passed} passed, ${sum.failed} failed`);
process.exitCode = sum.failed > 0 ? 1 : 0;

/**
 * Runs the processes of all `steps`, `AT_ONCE` at a time: those that are first,
 * then the rest. One that waits for a download lets the others pass.
 */
async function runAll(steps) {
  const queue = steps.flatMap((step) => {
    const tally = { name: step.name, left: step.runs.length, ms: 0, passed: 0 };
    return step.runs.map((run) => jobOf(run, tally));
  }).sort((a, b) => !a.run.isFirst - !b.run.isFirst);
  await Promise.all(
    Array.from({ length: full ? FULL_AT_ONCE : AT_ONCE }, async () => {
      while (queue.length > 0) {
        const next = queue.findIndex((job) => job.isReady);
        if (next >= 0) await take(queue.splice(next, 1)[0]);
        else await Promise.race(queue.map((job) => job.ready));
      }
    }),
  );
}

/** A process in the queue. It is ready once all that it needs is there, or can't be had. */
function jobOf(run, step) {
  const job = { run, step, isReady: false };
  job.ready = Promise.allSettled([run.program, ...run.needs ?? []].map(bring))
    .then(() => job.isReady = true);
  return job;
}

/** Runs one process, and tells how its step went if that was the last of it. */
async function take({ run, step }) {
  const begunAt = performance.now();
  const { code, output } = await outcomeOf(run);
  const counted = countOf(run, code, output);
  for (const name of Object.keys(sum)) sum[name] += counted[name];
  step.ms += performance.now() - begunAt;
  step.passed += counted.passed;
  step.hasFailed ||= counted.failed > 0;
  if (counted.failed > 0) {
    console.log(`FAIL ${step.name}: ${run.title}\n${output.trimEnd()}`);
  }
  for (const [line] of output.matchAll(/^SKIPPED .*$/gm)) console.log(line);
  if (--step.left > 0) return;
  const seconds = (step.ms / 1000).toFixed(1).padStart(6);
  console.log(
    `${step.hasFailed ? "FAIL" : "ok  "} ${step.name.padEnd(12)}` +
      `${seconds} s  ${step.passed} passed`,
  );
}

async function outcomeOf({ program, needs = [], prepare }) {
  try {
    const path = await bring(program);
    await Promise.all(needs.map(bring));
    const { args, env: more } = await prepare();
    const options = { env: { ...env, ...more }, limitMs: LIMIT_MS };
    return await capture(path, args, options);
  } catch (error) {
    return { code: 1, output: error.message };
  }
}

/** What the end of a process comes to; the exit code has the last word. */
function countOf({ count }, code, output) {
  const isWell = code === 0;
  if (!count) return { passed: +isWell, failed: +!isWell, skipped: 0 };
  const { passed, failed, skipped } = count(output);
  // A hook or a load error is no test; and no test at all is a failure, too.
  const isOdd = !isWell || passed + failed + skipped === 0;
  return { passed, failed: Math.max(failed, +isOdd), skipped };
}
