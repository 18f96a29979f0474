/** The adapter for `pg`, and for clients with the same interface. */

import { systemClock } from "../../../core/util/clock.ts";
import {
  type ConnectionListener,
  keepListening,
} from "../../shared/connections.ts";
import {
  ignore,
  lastOf,
  noFreeConnection,
  poolSizeOf,
  type PostgresAdapter,
  valueOf,
} from "./adapter.ts";

/** The members of a `pg` `Pool` that the library needs. */
export interface PgPool {
  /** Sends a statement. */
  query(sql: string, values?: unknown[]): Promise<unknown>;
  /** Takes a connection out of the pool. */
  connect(): Promise<unknown>;
  /** The number of connections in the pool. */
  readonly totalCount: number;
}

/** What is not in all type declarations, or differs between versions. */
interface Internals extends Omit<PgPool, "connect"> {
  connect(
    callback: (error: unknown, client: Pooled) => void,
  ): Promise<Pooled | undefined> | undefined;
  readonly options: unknown;
  readonly ending?: boolean;
  readonly ended?: boolean;
  readonly waitingCount?: number;
  readonly _clients?: readonly Client[];
  readonly Client: new (options: unknown) => Client;
}

interface Client {
  /** Known once it has logged in. */
  readonly processID?: number;
  readonly connection?: { readonly stream?: { destroy?(): void } };
  connect(): Promise<unknown>;
  query(sql: string): Promise<{ rows: { is_direct: boolean }[] }[]>;
  end(): Promise<void>;
  /** Has it not keep the process alive. */
  unref?(): void;
  on(event: string, callback: (event: { payload: string }) => void): unknown;
}

type Events<Message> = Record<
  "on" | "off",
  (event: string, listener: (message: Message) => void) => unknown
>;

/** A connection that was taken out of the pool. */
interface Pooled extends Events<unknown> {
  /** Absent in the native client. */
  readonly connection?: Events<{ status: string }>;
  query(sql: string, values?: unknown[]): Promise<unknown>;
  release(isBroken: boolean): void;
}

/** What the server says after a statement if no transaction is open. */
const IDLE = "I";
/** The SQLSTATE for a statement that must not be in a transaction. */
const IN_TRANSACTION = "25001";

/**
 * Subscribes, unless there is a pooler between client and server: LISTEN and the advisory
 * lock would stay behind on a connection of others. That lock shows that the process is
 * there. If its machine loses power, the server notices that within 11 seconds. Not all
 * versions have all of these settings.
 */
const listenTo = (channel: string, pid: number) => `
DO $$ BEGIN
  IF pg_backend_pid() = ${pid} THEN
    PERFORM set_config(name, value, false) FROM (VALUES
      ('tcp_keepalives_idle', '5'), ('tcp_keepalives_interval', '2'),
      ('tcp_keepalives_count', '3'), ('idle_session_timeout', '0')
    ) wanted (name, value) JOIN pg_settings USING (name);
    LISTEN "${channel}";
    PERFORM pg_advisory_lock_shared(${numberOf(channel)});
  END IF;
END $$`;

/** The errors of statements, unlike those of connections that could not be opened. */
const afterLogin = new WeakSet<object>();

/** When we sent the statement that a connection is running. */
const sentAt = new WeakMap<object, number>();
/** After how long without a reply the server is to blame for a busy connection. */
const SLOW_MS = 500;

/** Creates the adapter for a `Pool` of `pg`. */
export function pgPool(client: PgPool): PostgresAdapter {
  const pool = client as unknown as Internals;
  return {
    call: async (sql, argument) => valueOf(await query(pool, sql, [argument])),
    run: async (sql) => lastOf(await query(pool, sql)),
    poolSize: poolSizeOf(client),
    isAfterLogin: (error) => afterLogin.has(Object(error)),
    isClosed: () => isClosed(pool),
    describeTimeout: (when) =>
      isExhausted(pool) ? noFreeConnection(when) : undefined,
    // A wrapper may not show how to open a connection.
    ..."Client" in client && {
      listen: (channel, listener) =>
        keepListening({
          isClosed: () => isClosed(pool),
          nodes: () => [pool],
          connect: (pool, listener) => listenAt(pool, channel, listener),
        }, listener),
    },
  };
}

/**
 * As `pool.query()`, but sure to be committed. An application may have given a connection back
 * in the middle of a transaction, as after a ROLLBACK that timed out. A lock that was granted
 * in there would be gone with the next ROLLBACK. So such a connection is closed, which undoes
 * the statement.
 */
function query(
  pool: Internals,
  sql: string,
  values?: unknown[],
): Promise<unknown> {
  return new Promise((resolve, reject) => {
    let answer: Promise<unknown> | undefined;
    const send = (client: Pooled) =>
      resolve(answer ??= queryBy(client, sql, values));
    // By a callback: until a promise is taken up, nobody would listen for an error. A wrapper
    // of a pool may take none.
    pool.connect((error, client) => error ? reject(error) : send(client))
      ?.then((client) => client && send(client), reject);
  });
}

async function queryBy(
  client: Pooled,
  sql: string,
  values: unknown[] | undefined,
): Promise<unknown> {
  let status = IDLE;
  const onReady = (message: { status: string }) =>
    void (status = message.status);
  client.connection?.on("readyForQuery", onReady);
  // Without a listener the process would crash. The statement is rejected, too.
  client.on("error", ignore);
  let isSound = false;
  sentAt.set(client, systemClock.now());
  try {
    const result = await client.query(sql, values);
    isSound = status === IDLE;
    if (isSound) return result;
    const error = new Error("The connection was in a transaction");
    throw Object.assign(error, { code: IN_TRANSACTION });
  } catch (error) {
    afterLogin.add(Object(error));
    throw error;
  } finally {
    sentAt.delete(client);
    client.connection?.off("readyForQuery", onReady);
    client.release(!isSound);
    client.off("error", ignore);
  }
}

/**
 * Whether calls wait for a connection through no fault of the server: every connection has
 * logged in, and none is stuck in a statement of ours.
 */
function isExhausted({ waitingCount = 0, _clients }: Internals): boolean {
  const now = systemClock.now();
  const isWorking = (client: Client) =>
    client.processID && now - (sentAt.get(client) ?? now) < SLOW_MS;
  return waitingCount > 0 && _clients !== undefined &&
    _clients.every(isWorking);
}

function isClosed({ ending, ended }: Internals): boolean {
  return Boolean(ending || ended);
}

/** The number of the advisory lock for a channel: the 16 hexadecimal digits at its end. */
function numberOf(channel: string): string {
  return BigInt.asIntN(64, BigInt(`0x${channel.slice(-16)}`)).toString();
}

/** Listens by a new connection. Returns a function that closes it. */
function listenAt(
  pool: Internals,
  channel: string,
  on: ConnectionListener,
): () => void {
  const client = new pool.Client(pool.options);
  const cut = (error?: unknown) =>
    on.onCut(Object(error).severity === "FATAL" ? error : undefined);
  client.on("error", cut);
  client.on("end", cut);
  client.on("notification", ({ payload }) => on.onMessage(payload));
  const listen = async () => {
    await client.connect();
    client.unref?.();
    const { processID: pid = 0 } = client;
    const [, { rows: [{ is_direct }] }] = await client.query(
      `${listenTo(channel, pid)}; SELECT pg_backend_pid() = ${pid} is_direct`,
    );
    if (is_direct) on.onReady();
    else {
      const reason = "There is a pooler between this client and the server";
      on.onFail(new Error(reason));
    }
  };
  listen().catch((error) => {
    // After a fatal error, and without one, the connection is lost.
    if (Object(error).severity === "ERROR") on.onFail(error);
    else cut(error);
  });
  return () => {
    client.end().catch(ignore);
    // Before its login it keeps the process alive, until the server has hung up, too.
    if (!client.processID) client.connection?.stream?.destroy?.();
  };
}
