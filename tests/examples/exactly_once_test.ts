/** The example of docs/postgres.md handles an event exactly once, although its function runs twice. */
import { assertEquals } from "@std/assert";
import pg from "pg";

import { lockKey, once, releaseAll } from "@dreamer/utils/lock";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import { expireOnPostgres } from "../contracts/stores.ts";
import { FakeClock } from "../support/fake_clock.ts";
import { pgKind } from "../support/postgres_clients.ts";
import { startSmallPostgres } from "../support/postgres_server.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";
import { withClock } from "../support/with_clock.ts";
import { definedIn } from "./page_code.ts";

const EVENT = { id: "evt_7", cents: 500 };

/**
 * Runs the example as one process would. Its clock stands still, so its lease ends only when the
 * test says so.
 *
 * @param afterGuard Runs inside the guarded transaction, and can stall the clock.
 */
async function startProcess(
  url: string,
  afterGuard: (clock: FakeClock) => unknown,
) {
  const clock = new FakeClock();
  const pools: pg.Pool[] = [];
  let locks: ReturnType<typeof withClock>;
  const handle = await definedIn<(event: typeof EVENT) => Promise<void>>(
    "postgres.md",
    "handle",
    {
      lockKey,
      once,
      console: { error() {} },
      process: { env: { DATABASE_URL: url } },
      Pool: function (options: pg.PoolConfig) {
        pools.push(new pg.Pool(options));
        return pools.at(-1);
      },
      postgres: (pool: pg.Pool) => locks = withClock(postgres(pool), clock),
      async guard(...args: Parameters<typeof guard>) {
        await guard(...args);
        await afterGuard(clock);
      },
    },
  );
  return {
    handle,
    pools,
    async [Symbol.asyncDispose]() {
      await releaseAll(locks);
      await Promise.all(pools.map((pool) => pool.end()));
    },
  };
}

test("an event is handled once, although its first caller is paused past its lease", async () => {
  await using server = await startSmallPostgres();
  await using admin = await pgKind.open(server.url);
  const runs: string[] = [];
  await using first = await startProcess(server.url, async (clock) => {
    runs.push("first");
    clock.stall(60_000);
    await expireOnPostgres(admin, lockKey("event", EVENT.id));
  });
  await using second = await startProcess(
    server.url,
    () => runs.push("second"),
  );

  await first.handle(EVENT);
  await second.handle(EVENT);

  assertEquals(runs, ["first", "second"]);
  assertEquals(await admin.query("SELECT event, cents FROM ledger"), [
    { event: EVENT.id, cents: EVENT.cents },
  ]);
});

test("the example survives the loss of all its connections", async () => {
  await using server = await startSmallPostgres();
  await using admin = await pgKind.open(server.url);
  await using app = await startProcess(server.url, () => {});
  await app.handle(EVENT);
  const closed = new Set();
  for (const pool of app.pools) pool.on("remove", () => closed.add(pool));
  await admin.query(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE usename = current_user AND pid <> pg_backend_pid()`);
  await until("both pools have noticed", () => closed.size === 2);
  await app.handle({ ...EVENT, id: "evt_8" });
  assertEquals((await admin.query("SELECT FROM ledger")).length, 2);
});
