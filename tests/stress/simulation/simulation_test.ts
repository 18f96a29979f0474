/** Runs a few schedules of `npm run simulate`. */
import { assert, assertEquals } from "@std/assert";

import { isFull, test } from "../../support/test.ts";
import { plant } from "./mistakes.ts";
import { startPostgresEngine } from "./postgres/site.ts";
import { programOf, readSources } from "./program.ts";
import { REDIS_MISTAKES } from "./redis/mistakes.ts";
import { SETUPS } from "./redis/setups.ts";
import { startRedisEngine } from "./redis/site.ts";
import { runSchedule } from "./schedule.ts";

const sources = await readSources();
const program = programOf(sources);

const SERVERS = [
  {
    name: "Redis",
    start: startRedisEngine,
    setups: SETUPS,
    flag: "",
    seedsInFull: 200,
  },
  {
    name: "PostgreSQL",
    start: startPostgresEngine,
    setups: ["postgres"],
    flag: " --postgres",
    seedsInFull: 100,
  },
];

for (const { name, start, setups, flag, seedsInFull } of SERVERS) {
  test(
    `${name}: the guarantees hold under simulated faults in every setup`,
    async () => {
      await using engine = await start();
      const seen = new Set<string>();
      for (let seed = 0; seed < (isFull ? seedsInFull : 4); seed++) {
        const { setup, problems, locks } = await runSchedule(
          program,
          engine,
          seed,
        );
        const command = `npm run simulate --${flag} --seed ${seed} --trace`;
        assertEquals([...problems], [], command);
        if (locks > 0) seen.add(setup);
      }
      assertEquals([...seen], [...setups]);
    },
    { timeoutMs: 500_000 },
  );

  test(`${name}: a seed repeats its schedule, whatever ran before`, async () => {
    await using engine = await start();
    const traceOf = async (seed: number) => {
      const lines: string[] = [];
      await runSchedule(program, engine, seed, (line) => lines.push(line));
      return lines;
    };
    const first = await traceOf(0);
    await traceOf(1);
    assert(first.some((line) => line.includes("FAULT")));
    assertEquals(await traceOf(0), first);
  });
}

test("Redis: every mistake can be planted, and the simulation finds the simplest within 20 schedules", async () => {
  await using engine = await startRedisEngine();
  const [wrong] = Object.values(REDIS_MISTAKES)
    .map((mistake) => plant(sources, mistake));
  const hasty = programOf(wrong);
  const found: string[] = [];
  for (let seed = 0; seed < 20 && found.length === 0; seed++) {
    found.push(...(await runSchedule(hasty, engine, seed)).problems.keys());
  }
  assertEquals(found, ["a lock counts as held for too long"]);
});
