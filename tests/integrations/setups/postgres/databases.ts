/** A PostgreSQL server for one file of tests, on which each test creates its own database. */

import { withLock } from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import {
  type OpenPostgres,
  pgKind,
} from "../../../support/postgres/clients.ts";
import {
  type PostgresServer,
  startPostgres,
} from "../../../support/postgres/server.ts";
import { after, before, timersEnd } from "../../../support/test.ts";

/** Starts the server before the tests of the calling file, and stops it after them. */
export function useDatabases() {
  let server: PostgresServer;
  let root: OpenPostgres;
  before(async () => {
    server = await startPostgres();
    root = await pgKind.open(urlOf("postgres", "lock"));
    await root.query("CREATE ROLE app LOGIN");
  });
  after(async () => {
    await root.close();
    await server.stop();
    await timersEnd();
  });

  const urlOf = (user: string, database: string, options = "") =>
    `postgres://${user}@127.0.0.1:${server.port}/${database}?options=${
      encodeURIComponent(options)
    }`;

  /** A new database, which belongs to the user `lock`. */
  async function newDatabase(name: string): Promise<string> {
    await root.query(`CREATE DATABASE ${name} OWNER lock`);
    return name;
  }

  return { urlOf, newDatabase, server: () => server, root: () => root };
}

/** Acquires and releases a lock through a client, and resolves to "done". */
export const lockAndRelease = ({ client }: OpenPostgres) =>
  withLock(postgres(client), "k", () => "done");
