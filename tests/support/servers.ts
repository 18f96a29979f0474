/** Gives a test file one Redis or PostgreSQL server, which all its tests share. */
import {
  type PostgresOptions,
  type PostgresServer,
  startPostgres,
} from "./postgres/server.ts";
import {
  type RedisOptions,
  type RedisServer,
  startRedis,
} from "./redis/server.ts";
import { after, before, timersEnd } from "./test.ts";

/**
 * What a file does with its server before and after its tests. It can't use hooks of its own for
 * that, because a later `after()` hook would find the server stopped.
 */
export interface ServerHooks {
  /** Runs after the server has started, for example to open a client. */
  setUp?(): unknown;
  /** Runs before the server stops, for example to close that client. */
  tearDown?(): unknown;
}

/**
 * Starts Redis before the tests of the calling file. Afterwards, it stops the server and checks that
 * the library's timers end. The server's members are available once it has started.
 */
export function useRedis(
  options: RedisOptions & ServerHooks = {},
): RedisServer {
  return useServer(() => startRedis(options), options);
}

/** Like {@linkcode useRedis}, but starts PostgreSQL. */
export function usePostgres(
  options: PostgresOptions & ServerHooks = {},
): PostgresServer {
  return useServer(() => startPostgres(options), options);
}

function useServer<Server extends RedisServer | PostgresServer>(
  start: () => Promise<Server>,
  { setUp, tearDown }: ServerHooks,
): Server {
  const server = {} as Server;
  let hasStarted = false;
  before(async () => {
    // Copy the getters too, because `pid` changes with a restart.
    const members = Object.getOwnPropertyDescriptors(await start());
    Object.defineProperties(server, members);
    hasStarted = true;
    await setUp?.();
  });
  after(async () => {
    if (!hasStarted) return;
    try {
      await tearDown?.();
    } finally {
      await server.stop();
    }
    await timersEnd();
  });
  return new Proxy(server, {
    get(target, name) {
      if (hasStarted) return Reflect.get(target, name);
      // A client that got an undefined URL would connect to the developer's own server.
      throw new Error(
        "The server has not started yet. Use it only in a test or in setUp()",
      );
    },
  });
}
