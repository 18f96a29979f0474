/** All contracts on a PostgreSQL server. */
import {
  type OpenPostgres,
  pgKind,
  pollingKind,
  postgresJs,
  postgresJs4,
} from "../support/postgres_clients.ts";
import {
  type PostgresServer,
  startPostgres,
} from "../support/postgres_server.ts";
import { after, before, isFull, timersEnd } from "../support/test.ts";
import { eventContract } from "../contracts/event.ts";
import { lockContract } from "../contracts/lock.ts";
import { onceContract } from "../contracts/once.ts";
import { permitsContract } from "../contracts/permits.ts";
import {
  cutFromPostgres,
  onPostgres,
  twoOnPostgres,
} from "../contracts/postgres_worlds.ts";
import { waitContract } from "../contracts/wait.ts";

let server: PostgresServer;
let admin: OpenPostgres;
/** Two clients of each kind, for all tests: a new connection costs more than most tests. */
const open = new Map<string, Promise<OpenPostgres[]>>();

before(async () => {
  server = await startPostgres();
  admin = await pgKind.open(server.url);
});
after(async () => {
  for (const clients of await Promise.all(open.values())) {
    await Promise.all(clients.map((client) => client.close()));
  }
  await admin.close();
  await server.stop();
  await timersEnd();
});

for (const kind of [pgKind, postgresJs, postgresJs4, pollingKind]) {
  const { name, isNotified } = kind;
  const clients = () => {
    if (!open.has(name)) {
      open.set(
        name,
        Promise.all([kind, kind].map((it) => it.open(server.url))),
      );
    }
    return open.get(name)!;
  };
  const one = async () => onPostgres((await clients())[0], admin);
  const two = async () => {
    const [here, there] = await clients();
    return twoOnPostgres(here, there, admin);
  };
  const way = isNotified ? "called" : "asking";
  // Clients differ in how their waiters are notified.
  waitContract(name, way, two);
  if (kind !== pgKind && !isFull) continue;
  lockContract(name, one);
  permitsContract(name, way, two);
  onceContract(name, two);
  eventContract(
    name,
    (onEvent) => cutFromPostgres(kind, server.port, onEvent),
  );
}
