/**
 * Opens each supported PostgreSQL client. All except `pg` are loaded when they are first opened,
 * because most processes don't need them.
 */
import type { PGlite } from "@electric-sql/pglite";
import { existsSync, readFileSync, renameSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import pg from "pg";
import type connect3 from "postgres";

import type { PostgresClient, Transaction } from "@dreamer/utils/lock/postgres";
import { runtime } from "../processes/process.ts";
import { isFull } from "../test.ts";

/** Sends statements without parameters, and returns the rows. */
type Query = (sql: string) => Promise<Record<string, unknown>[]>;

/** Runs a function in a transaction, and passes it the client's transaction object. */
type InTransaction = <T>(
  fn: (tx: Transaction, query: Query) => Promise<T>,
) => Promise<T>;

/** An open client. */
export interface OpenPostgres extends AsyncDisposable {
  /** Each read returns a new object, so that the library creates a separate backend for it. */
  readonly client: PostgresClient;
  readonly query: Query;
  readonly transaction: InTransaction;
  close(): Promise<void>;
}

/** A kind of client. */
export interface PostgresKind {
  readonly name: string;
  /** Whether waiters are notified; otherwise they poll. */
  readonly isNotified: boolean;
  open(url: string): Promise<OpenPostgres>;
}

/** The pool size of a small application. */
export const POOL_SIZE = 4;

/** The settings that docs/postgres.md recommends for a `pg` pool that only locks use. */
export const RECOMMENDED_POOL = {
  max: 3,
  idleTimeoutMillis: 0,
  connectionTimeoutMillis: 2_000,
  query_timeout: 5_000,
};

/** The operations that differ between clients. */
interface Opened {
  toClient(): unknown;
  /** Sends statements through `by`, which is the client or one of its transactions. */
  send(by: unknown, sql: string): PromiseLike<unknown>;
  begin(fn: (tx: never) => Promise<unknown>): Promise<unknown>;
  close(): Promise<void>;
}

function opened(client: unknown, it: Opened): OpenPostgres {
  let closed: Promise<void> | undefined;
  const close = () => closed ??= it.close();
  const queryOn = (by: unknown): Query => async (sql) => {
    const result = await it.send(by, sql) as {
      rows: Record<string, unknown>[];
    };
    return result.rows ?? result;
  };
  return {
    get client() {
      return it.toClient() as PostgresClient;
    },
    query: queryOn(client),
    transaction: (fn) =>
      it.begin((tx) => fn(tx, queryOn(tx))) as ReturnType<typeof fn>,
    close,
    [Symbol.asyncDispose]: close,
  };
}

/** Runs `fn` in a transaction, the way a program does with plain `pg`. */
async function begin(
  pool: pg.Pool,
  fn: (tx: never) => Promise<unknown>,
): Promise<unknown> {
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    const result = await fn(client as never);
    await client.query("COMMIT");
    return result;
  } catch (error) {
    await client.query("ROLLBACK");
    throw error;
  } finally {
    client.release();
  }
}

function openPool(connectionString: string): pg.Pool {
  const pool = new pg.Pool({ connectionString, max: POOL_SIZE });
  // Without a listener, a lost connection ends the process.
  pool.on("error", () => {});
  return pool;
}

/** The `Pool` of `pg`. */
export const pgKind: PostgresKind = {
  name: "pg",
  isNotified: true,
  open(url) {
    const pool = openPool(url);
    const toClient = () =>
      new Proxy(pool, {
        get(_, name) {
          const value = Reflect.get(pool, name);
          return typeof value === "function" && name !== "Client"
            ? value.bind(pool)
            : value;
        },
      });
    return Promise.resolve(opened(pool, {
      toClient,
      send: (by, sql) => (by as pg.Pool).query(sql),
      begin: (fn) => begin(pool, fn),
      close: () => pool.end(),
    }));
  },
};

/** Imitates a client without LISTEN, such as the one in Bun 1.3. */
export const pollingKind: PostgresKind = {
  name: "polling",
  isNotified: false,
  open(url) {
    const pool = openPool(url);
    const unsafe = async (text: string, values?: unknown[]) => {
      // Use the error code of postgres.js, or the library would retry clean-ups for a whole lease.
      if (pool.ending) {
        throw Object.assign(new Error("ended"), { code: "CONNECTION_ENDED" });
      }
      const result = await pool.query(text, values);
      return Array.isArray(result) ? result.map((it) => it.rows) : result.rows;
    };
    return Promise.resolve(opened(pool, {
      toClient: () => ({ unsafe, begin() {} }),
      send: (by, sql) => (by as pg.Pool).query(sql),
      begin: (fn) => begin(pool, fn),
      close: () => pool.end(),
    }));
  },
};

function postgresJsKind(
  name: string,
  load: () => Promise<{ default: unknown }>,
): PostgresKind {
  return {
    name,
    isNotified: true,
    async open(url) {
      const connect = (await load()).default as typeof connect3;
      const backoff = () => 0.02;
      const sql = connect(
        url,
        { max: POOL_SIZE, onnotice() {}, backoff } as never,
      );
      const { unsafe, begin, listen, options, typed } = sql;
      return opened(sql, {
        toClient: () => ({ unsafe, begin, listen, options, typed }),
        send: (by, text) => (by as typeof sql).unsafe(text),
        begin: (fn) => sql.begin((tx) => fn(tx as never)),
        // Without a timeout, `end()` may wait forever after an outage.
        close: () => sql.end({ timeout: 1 }),
      });
    },
  };
}

/** The `sql` function of postgres.js 3. */
export const postgresJs: PostgresKind = postgresJsKind(
  "postgres.js",
  () => import("postgres"),
);

/** The `sql` function of postgres.js 4. */
export const postgresJs4: PostgresKind = postgresJsKind(
  "postgres.js 4",
  () => import("postgres4"),
);

/** The clients for tests that run under every runtime: one for each, or all in the full tier. */
export const runtimePostgresClients: readonly PostgresKind[] = isFull
  ? [pgKind, postgresJs, postgresJs4, pollingKind]
  : [runtime === "deno" ? postgresJs : pgKind];

/** PGlite, which runs the database in this process. */
export const pglite: PostgresKind = {
  name: "PGlite",
  isNotified: true,
  async open() {
    const db = await openPglite();
    return opened(db, {
      toClient: () => db,
      send: (by, sql) => (by as PGlite).query(sql),
      begin: (fn) => db.transaction((tx) => fn(tx as never)),
      close: () => db.close(),
    });
  },
};

/** Loads a cached empty database, which takes one second of CPU time. Creating one takes ten. */
async function openPglite(): Promise<PGlite> {
  const { PGlite } = await import("@electric-sql/pglite");
  const copy = join(tmpdir(), "lock-template-pglite-0.6.tar");
  if (existsSync(copy)) {
    return await PGlite.create({ loadDataDir: new Blob([readFileSync(copy)]) });
  }
  const db = await PGlite.create();
  const data = await (await db.dumpDataDir("none")).arrayBuffer();
  // Write under another name first, so that other processes never read a partial file.
  const temporary = `${copy}.${crypto.randomUUID()}`;
  writeFileSync(temporary, new Uint8Array(data));
  renameSync(temporary, copy);
  return db;
}

/** Returns a view of a `pg` pool that passes each statement of the library to `intercept`. */
export function intercepted(
  pool: PostgresClient,
  intercept: (sql: string, send: () => Promise<unknown>) => Promise<unknown>,
): PostgresClient {
  const connection = {
    on() {},
    off() {},
    release() {},
    query: (sql: string, values?: unknown[]) =>
      intercept(sql, () => (pool as pg.Pool).query(sql, values)),
  };
  return Object.create(pool, {
    connect: {
      value: () => Promise.resolve(connection),
    },
  });
}
