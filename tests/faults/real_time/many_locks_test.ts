/** Renewals are batched, so a thousand held locks cost only a few commands. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, type DistributedLock } from "@dreamer/utils/lock";
import { runtimeClients } from "../../support/redis/clients.ts";
import { useRedis } from "../../support/servers.ts";
import { sleep } from "../../support/time/sleep.ts";
import { test, timersLeft } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const LOCKS = 1_000;
const TTL = 10;
/** A lock is renewed after a third of its lease. */
const PERIOD_MS = TTL * 1000 / 3;
const MAX_PER_PERIOD = 10;

const server = useRedis();

/** How many scripts clients have run since the last `CONFIG RESETSTAT`. */
async function scriptsRun(): Promise<number> {
  const stats = String(await server.command("INFO", "commandstats"));
  const calls = stats.matchAll(/^cmdstat_eval(?:sha)?:calls=(\d+)/gm);
  return [...calls].reduce((sum, [, calls]) => sum + Number(calls), 0);
}

for (const kind of runtimeClients) {
  if (!["ioredis", "redis", "bun"].includes(kind.name)) continue;

  test(`${kind.name}: a thousand locks are renewed by a few commands`, async () => {
    const timers = timersLeft();
    await using opened = await kind.open(server.url);
    const on = opened.client;
    // Spread the locks over one renewal period, so that each wave is due at a different time.
    const waves = 20;
    const locks: DistributedLock[] = [];
    for (let wave = 0; wave < waves; wave++) {
      const keys = Array.from(
        { length: LOCKS / waves },
        (_, i) => `batch:${wave}:${i}`,
      );
      // Half of the locks are shared.
      const options = { ttl: TTL, autoExtend: true, shared: wave % 2 > 0 };
      locks.push(
        ...await Promise.all(keys.map((key) => acquireLock(on, key, options))),
      );
      await sleep(PERIOD_MS / waves);
    }
    const signals = locks.map(({ signal }) => signal);

    await server.command("CONFIG", "RESETSTAT");
    const startedAt = performance.now();
    // Wait for more than a lease, so that every lock needs a renewal.
    await sleep(4 * PERIOD_MS);
    const run = await scriptsRun();
    const periods = (performance.now() - startedAt) / PERIOD_MS;
    assert(run / periods <= MAX_PER_PERIOD, `${run} in ${periods} periods`);

    assertEquals(signals.filter(({ aborted }) => aborted).length, 0, "lost");
    // Each lock has a second key, which records when it was acquired.
    assertEquals(await server.command("DBSIZE"), 2 * LOCKS);
    // Release between two renewals, because one that is in flight may leave that second key behind.
    const renewals = await scriptsRun();
    await until(
      "some locks are renewed",
      async () => await scriptsRun() > renewals,
    );
    await locks[0].extend();
    const freed = await Promise.all(locks.map((lock) => lock.release()));
    assertEquals(freed.filter(Boolean).length, LOCKS);
    const isEmpty = async () => await server.command("DBSIZE") === 0;
    await until("no key is left", isEmpty);
    assertEquals(timersLeft(), timers);
  });
}
