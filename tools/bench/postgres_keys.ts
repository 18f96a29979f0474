/**
 * Measures a busy service on PostgreSQL, whose requests each use a key of their own. It has more
 * callers than its pool has connections, and sends its own queries through the same pool.
 */
import { setTimeout as sleep } from "node:timers/promises";

import {
  type Cell,
  medianOf,
  quantile,
  quartiles,
  type Report,
  type Settings,
  takeTurns,
} from "./harness.ts";
import type { PgPool } from "./packages.ts";
import { handWritten, oursIdempotent } from "./postgres_idempotent.ts";
import {
  advisoryLocks,
  awayBy,
  bareLease,
  KEEP_CONNECTIONS,
  measureRate,
  openPool,
  oursOnPostgres,
  startDurableServer,
} from "./postgres_subjects.ts";

const POOL_SIZE = 10;
const WARM_UP_MS = 3_000;
/** How long the application pauses between two of its own queries. */
const QUERY_PAUSE_MS = 20;

const SERVICES = [{ callers: 64, awayMs: 0 }, { callers: 256, awayMs: 1 }];

/** One way to serve a request. The first of each list is the baseline of the others. */
interface Way {
  readonly name: string;
  serve(): Promise<void>;
}

export async function postgresKeys({ quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 15;
  const windowMs = quick ? 200 : 500;
  const rows: Record<string, Cell>[] = [];
  for (const { callers, awayMs } of SERVICES) {
    await using server = await startDurableServer();
    const options = { ...KEEP_CONNECTIONS, ...awayBy(awayMs) };
    const pool = await openPool(server.url, POOL_SIZE, options);
    try {
      for (const [work, ways] of Object.entries(await waysOn(pool, callers))) {
        const turns = await takeTurns(ways, rounds, (way, isWarmUp) => {
          const ms = isWarmUp && !quick ? WARM_UP_MS : windowMs;
          return measureTurn(pool, way, callers, ms);
        });
        rows.push(...turns.map((own, i) => {
          const ratios = own.map(({ rate }, at) => rate / turns[0][at].rate);
          return {
            callers,
            "ms away": awayMs,
            work,
            lock: ways[i].name,
            "requests/s": medianOf(own, "rate"),
            "relative to SQL": i === 0 ? 1 : quartiles(ratios),
            "own query, ms": medianOf(own, "queryMs"),
          };
        }));
      }
    } finally {
      await pool.end();
    }
  }
  const title = `PostgreSQL: a busy service with a pool of ${POOL_SIZE}; ` +
    `median (quartiles) of ${rounds} rounds`;
  const setup = { poolSize: POOL_SIZE, rounds, windowMs };
  return { name: "postgres_keys", title, setup, rows };
}

/** Returns the ways to do each kind of work. */
async function waysOn(
  pool: PgPool,
  callers: number,
): Promise<Record<string, Way[]>> {
  // Reusing keys would be our best case, because their rows already exist.
  const newKey = () => `bench:${crypto.randomUUID()}`;
  const locks = [
    await bareLease(pool),
    await oursOnPostgres(pool),
    ...advisoryLocks(pool),
  ];
  const payers = [await handWritten(pool), await oursIdempotent(pool)];
  const paidKeys = Array.from({ length: callers }, newKey);
  for (const { pay } of payers) {
    await Promise.all(paidKeys.map((key) => pay(key, true)));
  }
  // Concurrent replays of one key would share a read, so each request takes the next idle key.
  const replay = async ({ pay }: typeof payers[number]) => {
    const key = paidKeys.shift()!;
    await pay(key, false);
    paidKeys.push(key);
  };
  return {
    "a free lock": locks.map(({ name, hold }) => ({
      name,
      serve: () => hold(newKey()),
    })),
    "a first run": payers.map(({ name, pay }) => ({
      name,
      serve: () => pay(newKey(), true),
    })),
    "a replay": payers.map((it) => ({
      name: it.name,
      serve: () => replay(it),
    })),
  };
}

/** Returns the requests per second, and the median time of the application's own query meanwhile. */
async function measureTurn(
  pool: PgPool,
  { serve }: Way,
  callers: number,
  ms: number,
): Promise<{ rate: number; queryMs: number }> {
  const until = performance.now() + ms;
  const serving = measureRate(serve, callers, ms);
  const queryTimes: number[] = [];
  const querying = (async () => {
    for (let at; (at = performance.now()) < until;) {
      await pool.query("SELECT 1");
      queryTimes.push(performance.now() - at);
      await sleep(QUERY_PAUSE_MS);
    }
  })();
  const [rate] = await Promise.all([serving, querying]);
  return { rate, queryMs: quantile(queryTimes, 0.5) };
}
