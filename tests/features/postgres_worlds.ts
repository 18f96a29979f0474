/** Runs a contract on PostgreSQL, through the clients of the current runtime. */

import { twoOnPostgres } from "../contracts/postgres_worlds.ts";
import type { WaitWorld, Way } from "../contracts/wait.ts";
import {
  type OpenPostgres,
  pgKind,
  runtimePostgresClients,
} from "../support/postgres_clients.ts";
import {
  type PostgresServer,
  startSmallPostgres,
} from "../support/postgres_server.ts";
import { after, before } from "../support/test.ts";

/** Two clients of one kind. */
export interface PostgresWorld {
  readonly name: string;
  readonly way: Way;
  open(): Promise<WaitWorld & AsyncDisposable>;
}

/**
 * Starts a server before the tests of the calling file, and stops it after them. The tests share
 * their clients, because a new connection costs more than most tests.
 */
export function postgresWorlds(): PostgresWorld[] {
  let server: PostgresServer;
  let admin: OpenPostgres;
  const pairs: [OpenPostgres, OpenPostgres][] = [];
  before(async () => {
    server = await startSmallPostgres();
    admin = await pgKind.open(server.url);
    for (const { open } of runtimePostgresClients) {
      pairs.push([await open(server.url), await open(server.url)]);
    }
  });
  after(async () => {
    await Promise.all([admin, ...pairs.flat()].map((it) => it.close()));
    await server.stop();
  });
  return runtimePostgresClients.map(({ name, isNotified }, index) => ({
    name,
    way: isNotified ? "notified" : "polling",
    open: () => Promise.resolve(twoOnPostgres(...pairs[index], admin)),
  }));
}
