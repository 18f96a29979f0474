/**
 * Random schedules of exclusive, shared and counted locks on one key, against a
 * real server. `PERMITS_SCHEDULES=10000` runs so many, `PERMITS_SEED` begins
 * elsewhere.
 */
import { assert, assertRejects } from "@std/assert";
import process from "node:process";

import {
  PermitsSchedule,
  PermitsWorld,
  SCRIPTS,
  type Scripts,
} from "../../support/permits_world.ts";
import { planted } from "../../support/planted_mistakes.ts";
import { type RedisServer, startRedis } from "../../support/redis_server.ts";
import { after, before, isFull, test } from "../../support/test.ts";

const COUNT = Number(process.env.PERMITS_SCHEDULES ?? 150);
const FIRST_SEED = Number(process.env.PERMITS_SEED ?? 1);
/** They wait more than they compute. */
const CONCURRENCY = 24;

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

/** Runs `count` schedules, and throws what the first to fail says. */
async function runAll(
  count: number,
  isMixed: boolean,
  scripts: Scripts = SCRIPTS,
): Promise<PermitsWorld["counts"]> {
  using world = new PermitsWorld(server.port);
  await world.load(scripts);
  let next = FIRST_SEED;
  let failure: Error | undefined;
  await Promise.all(Array.from({ length: CONCURRENCY }, async () => {
    while (next < FIRST_SEED + count && failure === undefined) {
      const seed = next++;
      const schedule = new PermitsSchedule(world, seed, isMixed);
      try {
        await schedule.run();
      } catch (cause) {
        const trace = schedule.trace.slice(-12).join("\n");
        const message = `Seed ${seed}: ${(cause as Error).message}\n${trace}`;
        failure ??= new Error(message, { cause });
      }
    }
  }));
  if (failure !== undefined) throw failure;
  return world.counts;
}

for (
  const [name, isMixed] of [
    ["of this version", false],
    ["of this version and the first", true],
  ] as const
) {
  test(
    `no holder too many, in order, and all served, with processes ${name}`,
    async () => {
      const counts = await runAll(COUNT, isMixed);
      for (const [what, count] of Object.entries(counts)) {
        assert(count > 0, `nobody was ${what}`);
      }
    },
    { timeoutMs: 600_000 },
  );
}

for (const [name, scripts] of isFull ? planted() : []) {
  test(`the schedules find it where ${name}`, async () => {
    const error = await assertRejects(() => runAll(20_000, false, scripts));
    if (process.env.PERMITS_TRACE) console.log((error as Error).message);
  }, { timeoutMs: 600_000 });
}
