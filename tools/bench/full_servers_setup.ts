/** Starts Redis and PostgreSQL servers, and fills them with copies of a stored response. */
import { createHash } from "node:crypto";

import type { LockTarget } from "../../mod.ts";
import type { PostgresClient } from "../../src/addons/postgres/mod.ts";
import { startRedis } from "../../tests/support/redis/server.ts";
import { type IoredisPackage, load } from "./packages.ts";
import {
  loadEntryPoint,
  openPool,
  startDurableServer,
} from "./postgres_subjects.ts";

/** The idempotency key of the response that is copied. */
export const MODEL = "model";

/** A server of its own, and a client for it. */
export interface FilledServer extends AsyncDisposable {
  readonly on: LockTarget;
  /** Copies the response of `MODEL`, and returns by how many bytes the data has grown. */
  fill(count: number): Promise<number>;
  /** Returns the idempotency key of the copy with this number, from 1. The keys look random. */
  keyOf(copy: number): string;
  /** Lets a tenth of the responses expire, and starts a sweep. Redis needs none. */
  startSweep?(): Promise<Sweep>;
}

/** A sweep in progress. */
export interface Sweep {
  readonly finished: Promise<void>;
  /** Returns the key of the first row that the current step removes, and so locks the longest. */
  findLockedKey(): Promise<string | undefined>;
}

const hashOf = (algorithm: string, copy: number) =>
  createHash(algorithm).update(String(copy)).digest("hex").slice(0, 32);

const COPY_ON_REDIS = `for i = 1, tonumber(ARGV[1]) do
  local name = string.gsub(KEYS[1], "${MODEL}", string.sub(redis.sha1hex(tostring(i)), 1, 32))
  redis.call("COPY", KEYS[1], name)
end`;

export async function openRedis(): Promise<FilledServer> {
  const server = await startRedis();
  const { Redis } = await load<IoredisPackage>("ioredis");
  const client = new Redis(server.url);
  const usedBytes = async () =>
    Number(/used_memory:(\d+)/.exec(await client.info("memory"))![1]);
  return {
    on: client,
    keyOf: (copy) => hashOf("sha1", copy),
    async fill(count) {
      const [model] = await client.keys(`*${MODEL}*:result`);
      const before = await usedBytes();
      await server.command("EVAL", COPY_ON_REDIS, 1, model, count);
      return await usedBytes() - before;
    },
    async [Symbol.asyncDispose]() {
      client.disconnect();
      await server.stop();
    },
  };
}

/** Runs a statement, and returns its first value. */
type Run = (sql: string) => Promise<unknown>;

export async function openPostgres(): Promise<FilledServer> {
  const { postgres } = await loadEntryPoint<
    typeof import("../../src/addons/postgres/mod.ts")
  >("src/addons/postgres/mod");
  const server = await startDurableServer();
  const pool = await openPool(server.url, 3);
  const admin = await openPool(server.url.replace("lock@", "postgres@"), 2);
  const run: Run = async (sql) =>
    Object.values((await admin.query(sql)).rows[0] ?? {})[0];
  return {
    on: postgres(pool as unknown as PostgresClient),
    keyOf: (copy) => hashOf("md5", copy),
    fill: (count) => fillTable(run, count),
    startSweep: () => startSweep(run),
    async [Symbol.asyncDispose]() {
      await Promise.all([pool.end(), admin.end()]);
      await server.stop();
    },
  };
}

async function fillTable(run: Run, count: number): Promise<number> {
  // A sweep of one server would disturb the measurements on the others.
  await run("UPDATE dreamer_lock.swept SET at = 'Infinity'");
  await run(`INSERT INTO dreamer_lock.locks (id, gen, key, result, result_until)
    SELECT name, i, name, result, result_until
    FROM dreamer_lock.locks, generate_series(1, ${count}) i, replace(key, '${MODEL}', md5(i::text)) name`);
  await settle(run);
  return Number(
    await run("SELECT pg_total_relation_size('dreamer_lock.locks')"),
  );
}

/** Finishes the work that a bulk change leaves to the background. */
async function settle(run: Run): Promise<void> {
  await run("VACUUM ANALYZE dreamer_lock.locks");
  await run("CHECKPOINT");
}

/** The copies that have expired, and that no lock has used since. */
const EXPIRED = "dreamer_lock.locks WHERE result_until = 1 AND used = 0";

async function startSweep(run: Run): Promise<Sweep> {
  await run(
    "UPDATE dreamer_lock.locks SET result_until = 1 WHERE gen % 10 = 0",
  );
  await settle(run);
  await run("UPDATE dreamer_lock.swept SET at = 0");
  const sweep = async () => {
    // The statement ends early if the measured process happens to take over the sweep.
    while (await run("SELECT at = 0 FROM dreamer_lock.swept")) {
      await run(
        "DO $$ BEGIN WHILE dreamer_lock.sweep('{}') LIKE '{%' LOOP COMMIT; END LOOP; END $$",
      );
    }
    const left = await run(`SELECT count(*)::int FROM ${EXPIRED}`);
    if (left !== 0) throw new Error(`The sweep left ${left} expired responses`);
  };
  const findLockedKey = async () =>
    await run(`SELECT key FROM ${EXPIRED}
      AND id > (SELECT id FROM dreamer_lock.withdrawn WHERE owner = '') ORDER BY id LIMIT 1`) as
      | string
      | undefined;
  return { finished: sweep(), findLockedKey };
}
