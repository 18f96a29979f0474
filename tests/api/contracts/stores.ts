/** Gives a test file a real Redis and a real PostgreSQL server behind one interface. */
import { acquireLock, type Backend, redis } from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import { postgres } from "@dreamer/utils/lock/postgres";
import { sleep } from "../../support/time/sleep.ts";
import { type LockSuite, lockSuite, type World } from "./lock_suite.ts";
import { onPostgres, twoOnPostgres } from "./postgres_worlds.ts";
import {
  type WaitSuite,
  waitSuite,
  type WaitWorld,
  type Way,
} from "./wait_suite.ts";
import { twoClients } from "./wait_worlds.ts";
import {
  type ClientKind,
  runtimeClients,
} from "../../support/redis/clients.ts";
import { keysLeft } from "../../support/redis/keys_left.ts";
import {
  type OpenPostgres,
  pgKind,
  pollingKind,
  type PostgresKind,
  runtimePostgresClients,
} from "../../support/postgres/clients.ts";
import {
  type PostgresServer,
  startSmallPostgres,
} from "../../support/postgres/server.ts";
import { type Script, spawnScript } from "../../support/processes/process.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { after, before, timersEnd } from "../../support/test.ts";

const HOLDER = new URL("../../support/programs/holder.ts", import.meta.url);

/** A backend with its own client. */
interface Connection extends AsyncDisposable {
  readonly on: Backend;
  close(): Promise<void>;
}

/** A server, together with the kind of client that connects to it. */
export interface Store {
  /** The name of the client. */
  readonly name: string;
  readonly isPostgres: boolean;
  readonly way: Way;
  /** The URL of the test file's server. It is available once the server has started. */
  readonly url: string;
  /** The test file's server, if it is Redis. It is available once it has started. */
  readonly redisServer?: RedisServer;
  /** Opens a client, by default to the test file's server. */
  connect(url?: string): Promise<Connection>;
  /** Opens a client that can't subscribe, so that its waiters poll. */
  connectPolling(): Promise<Connection>;
  /** Starts a separate server, for a test that breaks it. */
  startServer(): Promise<RedisServer | PostgresServer>;
  /** Runs `programs/holder.ts` in another process. */
  spawn(
    action: "hold" | "watch" | "compete",
    key: string,
    ...args: string[]
  ): Script;
  /** Ends the lease on the server, without notifying its holder. */
  expire(key: string): Promise<unknown>;
  lockWorld(): Promise<World & AsyncDisposable>;
  waitWorld(): Promise<WaitWorld & AsyncDisposable>;
}

/** A module of `cases/`. */
interface Cases {
  lockCases?(suite: LockSuite): void;
  waitCases?(suite: WaitSuite): void;
}

/** Starts both servers before the tests of the calling file, and stops them afterwards. */
export function useStores(
  redisKinds: readonly ClientKind[] = runtimeClients,
  postgresKinds: readonly PostgresKind[] = runtimePostgresClients,
): Store[] {
  const opened = new AsyncDisposableStack();
  let redisServer: RedisServer;
  let postgresServer: PostgresServer;
  let admin: OpenPostgres;
  before(async () => {
    redisServer = opened.use(await startRedis());
    postgresServer = opened.use(await startSmallPostgres());
    admin = opened.use(await pgKind.open(postgresServer.url));
    // The first call creates the schema, which the worlds query.
    await (await acquireLock(postgres(admin.client), "first")).release();
  });
  after(async () => {
    await opened[Symbol.asyncDispose]();
    await timersEnd();
  });

  function redisStore({ name, isNotified, open }: ClientKind): Store {
    return {
      name,
      isPostgres: false,
      way: isNotified ? "notified" : "polling",
      get url() {
        return redisServer.url;
      },
      get redisServer() {
        return redisServer;
      },
      async connect(url = redisServer.url) {
        const { client, close } = await open(url);
        return {
          on: redis(client as IoredisClient),
          close,
          [Symbol.asyncDispose]: close,
        };
      },
      connectPolling() {
        const on = redis((args: string[]) => redisServer.command(...args));
        const close = () => Promise.resolve();
        return Promise.resolve({ on, close, [Symbol.asyncDispose]: close });
      },
      startServer: startRedis,
      spawn: (...args) => spawnScript(HOLDER, [name, redisServer.url, ...args]),
      expire: (key) => redisServer.command("PEXPIRE", key, 0),
      async lockWorld() {
        // These cases count every key on the server, so remove those of earlier tests.
        await redisServer.command("FLUSHALL");
        const { client, close } = await open(redisServer.url);
        return {
          on: client,
          pass: sleep,
          keysLeft: () => keysLeft(redisServer),
          [Symbol.asyncDispose]: close,
        };
      },
      waitWorld: () =>
        twoClients(
          () => open(redisServer.url),
          (_, ...args) => redisServer.command(...args),
        ),
    };
  }

  function postgresStore({ name, isNotified, open }: PostgresKind): Store {
    // The worlds share two pools, because a new connection costs more than most tests.
    const pools: Promise<OpenPostgres>[] = [];
    const pool = (index: number) =>
      pools[index] ??= open(postgresServer.url).then((it) => opened.use(it));
    return {
      name,
      isPostgres: true,
      way: isNotified ? "notified" : "polling",
      get url() {
        return postgresServer.url;
      },
      connect: (url = postgresServer.url) => open(url).then(toConnection),
      connectPolling: () =>
        pollingKind.open(postgresServer.url).then(toConnection),
      startServer: startSmallPostgres,
      spawn: (...args) =>
        spawnScript(HOLDER, [name, postgresServer.url, ...args]),
      expire: (key) => expireOnPostgres(admin, key),
      lockWorld: async () => onPostgres(await pool(0), admin),
      waitWorld: async () => twoOnPostgres(await pool(0), await pool(1), admin),
    };
  }

  return [...redisKinds.map(redisStore), ...postgresKinds.map(postgresStore)];
}

function toConnection({ client, close }: OpenPostgres): Connection {
  return { on: postgres(client), close, [Symbol.asyncDispose]: close };
}

/** Returns the URL of the PostgreSQL server that `stores` share. */
export function postgresUrl(stores: readonly Store[]): string {
  return stores.find(({ isPostgres }) => isPostgres)!.url;
}

/** Returns the Redis server that `stores` share. */
export function redisServerOf(stores: readonly Store[]): RedisServer {
  return stores.find(({ isPostgres }) => !isPostgres)!.redisServer!;
}

/** Registers the cases on each store. */
export function runCases(stores: readonly Store[], cases: Cases): void {
  for (const { name, way, lockWorld, waitWorld } of stores) {
    cases.lockCases?.(lockSuite(name, lockWorld));
    cases.waitCases?.(waitSuite(name, way, waitWorld, { isTimed: false }));
  }
}

/** Ends the leases of all holders of `key` on the server. */
export function expireOnPostgres(
  admin: OpenPostgres,
  key: string,
): Promise<unknown> {
  return admin.query(`UPDATE dreamer_lock.locks SET holders =
    (SELECT jsonb_object_agg(owner, jsonb_set(hold, '{1}', '0')) FROM jsonb_each(holders) each (owner, hold))
    WHERE key = '${key}'`);
}
