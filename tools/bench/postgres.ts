/**
 * What does a lock cost in PostgreSQL? Beside the locks that the server has itself, which
 * need a connection for each holder and waiter, and beside this library on Redis.
 */
import type { PostgresClient } from "../../src/postgres.ts";
import { runtime } from "../../tests/support/process.ts";
import { startPostgres } from "../../tests/support/postgres_server.ts";
import {
  type Cell,
  inRounds,
  quantile,
  type Report,
  type Settings,
} from "./harness.ts";
import { type IoredisPackage, load } from "./packages.ts";

/** How many callers want the same lock at once. */
const CALLERS = 32;
const CYCLES = 20;

/** A connection of `pg`. */
interface Connection {
  query(sql: string): Promise<unknown>;
  release(): void;
}

/** `pg`. */
interface PgPackage {
  default: {
    Pool: new (options: object) => {
      connect(): Promise<Connection>;
      end(): Promise<void>;
      readonly totalCount: number;
    };
  };
}

interface Subject {
  readonly name: string;
  /** Acquires the lock on `key`, waiting for it, and releases it. */
  hold(key: string): Promise<void>;
  /** How many connections it uses. */
  connections(): number;
}

export async function postgresLocks(
  { url, quick }: Settings,
): Promise<Report> {
  const rounds = quick ? 3 : 31;
  await using server = await startPostgres({
    settings: { fsync: "on", full_page_writes: "on" },
  });
  const { default: { Pool } } = await load<PgPackage>("pg");
  const { Redis } = await load<IoredisPackage>("ioredis");
  const [small, large] = [5, CALLERS]
    .map((max) => new Pool({ connectionString: server.url, max }));
  const redis = new Redis(url);
  // Its entry points share their classes as they are installed.
  const from = runtime === "node" ? "../../dist/esm/" : "../../";
  const extension = runtime === "node" ? "js" : "ts";
  const { withLock } = await load<typeof import("../../mod.ts")>(
    `${from}mod.${extension}`,
  );
  const { postgres } = await load<typeof import("../../src/postgres.ts")>(
    `${from}src/postgres.${extension}`,
  );
  const on = postgres(small as unknown as PostgresClient);
  const execute = async (
    statements: (key: string) => readonly string[],
    key: string,
  ) => {
    const connection = await large.connect();
    try {
      for (const sql of statements(key)) await connection.query(sql);
    } finally {
      connection.release();
    }
  };
  const id = (key: string) => `hashtextextended('${key}', 0)`;
  const subjects: Subject[] = [
    {
      name: "ours on PostgreSQL",
      hold: (key) => withLock(on, key, () => {}, { waitMs: 60_000 }),
      // And one that listens, while somebody waits.
      connections: () => small.totalCount + 1,
    },
    {
      name: "pg_advisory_lock",
      hold: (key) =>
        execute((key) => [
          `SELECT pg_advisory_lock(${id(key)})`,
          `SELECT pg_advisory_unlock(${id(key)})`,
        ], key),
      connections: () => large.totalCount,
    },
    {
      name: "pg_advisory_xact_lock",
      hold: (key) =>
        execute((key) => [
          "BEGIN",
          `SELECT pg_advisory_xact_lock(${id(key)})`,
          "COMMIT",
        ], key),
      connections: () => large.totalCount,
    },
    {
      name: "ours on Redis",
      hold: (key) => withLock(redis, key, () => {}, { waitMs: 60_000 }),
      connections: () => 2,
    },
  ];
  try {
    const free = await inRounds(subjects, rounds, async ({ hold }) => {
      const durations: number[] = [];
      for (let i = 0; i < CYCLES; i++) {
        const startedAt = performance.now();
        await hold("bench:free");
        durations.push(performance.now() - startedAt);
      }
      return quantile(durations, 0.5);
    });
    const contended = await inRounds(
      subjects,
      Math.ceil(rounds / 6),
      (subject) => rateOf(subject, quick ? 200 : 1_000),
    );
    const rows = subjects.map((subject, i): Record<string, Cell> => ({
      lock: subject.name,
      "ms": free[i].absolute.median,
      "acquisitions/s": contended[i].absolute.median,
      connections: subject.connections(),
    }));
    const title = `PostgreSQL: a free lock, and one that ${CALLERS} callers ` +
      `share; medians of ${rounds} rounds`;
    return { name: "postgres", title, rows };
  } finally {
    redis.disconnect();
    await Promise.all([small.end(), large.end()]);
  }
}

/** How often a second `CALLERS` loops have the same lock. */
async function rateOf({ name, hold }: Subject, ms: number): Promise<number> {
  const until = performance.now() + ms;
  let count = 0;
  await Promise.all(Array.from({ length: CALLERS }, async () => {
    while (performance.now() < until) {
      await hold(`bench:${name}`);
      count++;
    }
  }));
  return count / ms * 1_000;
}
