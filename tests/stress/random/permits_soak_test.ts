/**
 * Fifty clients in five processes, two of which are killed, take one lock as
 * writers, readers and with permits, give up or forget it. `SOAK_SEED` repeats the
 * choices of a run, `SOAK_SECONDS` makes it longer.
 */
import { assert, assertEquals } from "@std/assert";
import process from "node:process";

import { spawnScript } from "../../support/process.ts";
import { startRedis } from "../../support/redis_server.ts";
import { isFull, test } from "../../support/test.ts";
import { until } from "../../support/until.ts";

const SECONDS = Number(process.env.SOAK_SECONDS ?? (isFull ? 60 : 2));
const PROCESSES = 5;
const CLIENTS = 10;
const SHARER = new URL("../../support/programs/sharer.ts", import.meta.url);

test(
  "never one holder too many, and all are served, whoever dies",
  async () => {
    const seed = Number(process.env.SOAK_SEED ?? Math.random() * 1e6 | 0);
    await using server = await startRedis();
    await using ledger = await startRedis();
    const sharers = Array.from(
      { length: PROCESSES },
      (_, i) =>
        spawnScript(SHARER, [
          server.url,
          ledger.url,
          seed + i,
          CLIENTS,
          SECONDS,
        ]),
    );
    try {
      await Promise.all(sharers.map((sharer) => sharer.next("ready")));
      const [first, second, ...others] = sharers;
      await new Promise((done) => setTimeout(done, SECONDS * 250));
      first.kill();
      await new Promise((done) => setTimeout(done, SECONDS * 250));
      second.kill();
      const limitMs = (SECONDS + 40) * 1_000;
      for (const sharer of others) {
        const { strange } = await sharer.next("done", limitMs);
        assertEquals(strange, [], `seed ${seed}`);
      }
      const served = Number(await ledger.command("GET", "served"));
      const leastServed = others.length * CLIENTS * 2;
      assert(served >= leastServed, `only ${served}, seed ${seed}`);
      if (process.env.SOAK_SECONDS) console.log(`${served} were served`);
      // What the dead held and wanted ends by itself.
      await until("only the fence and notes are left", async () => {
        const keys = await server.command("KEYS", "*") as string[];
        return keys.every((key) => /:(fence|since|queues)$/.test(key));
      }, 15_000);
    } finally {
      for (const sharer of sharers) sharer.kill();
      await Promise.all(sharers.map(({ exited }) => exited));
    }
  },
  { timeoutMs: (SECONDS + 80) * 1_000 },
);
