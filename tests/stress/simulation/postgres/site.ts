/** Presents one simulated PostgreSQL server to a schedule. */
import type { Buffer } from "node:buffer";

import { FUNCTIONS } from "../../../../src/backends/postgres/schema.ts";
import type { Client, Dependencies } from "../client.ts";
import {
  type Engine,
  type Fault,
  type Lasting,
  type Observer,
  type ServerGroup,
  Site,
} from "../site.ts";
import {
  openClient,
  POSTGRES_CLIENTS,
  type PostgresClient,
} from "./clients.ts";
import { Database } from "./database.ts";
import { PostgresServer } from "./server.ts";

/** Matches the function that a statement calls. */
const FUNCTION = new RegExp(`\\b(${FUNCTIONS.join("|")})\\b`);

/** Starts the real PostgreSQL. Each machine gets one of these `clients` at random. */
export async function startPostgresEngine(
  clients: readonly PostgresClient[] = POSTGRES_CLIENTS,
): Promise<Engine> {
  const database = await Database.start();
  return {
    openSite: (observer) =>
      Promise.resolve(new PostgresSite(database, clients, observer)),
    [Symbol.asyncDispose]: () => database[Symbol.asyncDispose](),
  };
}

/** One server without a standby. Nothing excuses a commit that its crash has undone. */
class PostgresSite extends Site {
  readonly setup = "postgres";
  readonly groups: readonly ServerGroup[];
  readonly hasLostData = false;
  readonly #database: Database;
  readonly #clients: readonly PostgresClient[];
  readonly #server: PostgresServer;

  constructor(
    database: Database,
    clients: readonly PostgresClient[],
    observer: Observer,
  ) {
    super();
    const server = new PostgresServer(database, observer);
    this.groups = [
      {
        name: server.name,
        listFaults: (lasting) => faultsOf(server, lasting()),
      },
    ];
    this.#database = database;
    this.#clients = clients;
    this.#server = server;
  }

  serverAt(): PostgresServer {
    return this.#server;
  }

  async openClient(dependencies: Dependencies): Promise<Client> {
    await this.#database.install(dependencies.modules.supabase.migration());
    return openClient(dependencies.random.pick(this.#clients), dependencies);
  }

  kindOf(request: Buffer): string | undefined {
    return FUNCTION.exec(`${request}`)?.[0];
  }

  votesOn(key: string): Map<string, number>[] {
    return [this.#server.leasesOn(key)];
  }

  hasForgotten(): boolean {
    return false;
  }

  /** Finds none, because the sweep decides by the times in each row. Other tests cover it. */
  findEndlessKeys(): Promise<string[]> {
    return Promise.resolve([]);
  }
}

function faultsOf(
  server: PostgresServer,
  { ms, until, over }: Lasting,
): Fault[] {
  return [
    function freeze() {
      server.frozenUntil = until;
      return over;
    },
    function crash() {
      server.crash(ms);
      return over;
    },
    function restart() {
      server.shutDown(ms);
      return over;
    },
  ];
}
