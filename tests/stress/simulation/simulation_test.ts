/** Runs a few schedules of `npm run simulate`. */
import { assert, assertEquals } from "@std/assert";

import { MISTAKES, withMistake } from "./mistakes.ts";
import { programOf, readSources } from "./program.ts";
import { runSchedule } from "./schedule.ts";
import { SETUPS } from "./site.ts";
import { Store } from "./store.ts";
import { isFull, test } from "../../support/test.ts";

const sources = await readSources();
const program = programOf(sources);

test("the guarantees hold under simulated faults in every setup", async () => {
  await using store = await Store.start();
  const setups = new Set<string>();
  for (let seed = 0; seed < (isFull ? 200 : SETUPS.length); seed++) {
    const { setup, problems, locks } = await runSchedule(program, store, seed);
    assertEquals(
      [...problems],
      [],
      `npm run simulate -- --seed ${seed} --trace`,
    );
    if (locks > 0) setups.add(setup);
  }
  assertEquals([...setups], [...SETUPS]);
}, { timeoutMs: 500_000 });

test("a seed repeats its schedule, whatever ran before", async () => {
  await using store = await Store.start();
  const traceOf = async (seed: number) => {
    const lines: string[] = [];
    await runSchedule(program, store, seed, (line) => lines.push(line));
    return lines;
  };
  const first = await traceOf(0);
  await traceOf(1);
  assert(first.some((line) => line.includes("FAULT")));
  assertEquals(await traceOf(0), first);
});

test("every mistake can be planted, and the simulation finds the simplest within 20 schedules", async () => {
  await using store = await Store.start();
  const names = Object.keys(MISTAKES) as (keyof typeof MISTAKES)[];
  const [wrong] = names.map((name) => withMistake(sources, name));
  const hasty = programOf(wrong);
  const found: string[] = [];
  for (let seed = 0; seed < 20 && found.length === 0; seed++) {
    found.push(...(await runSchedule(hasty, store, seed)).problems.keys());
  }
  assertEquals(found, ["a lock counts as held for too long"]);
});
