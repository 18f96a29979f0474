/** Runs the contracts through the clients that `tests/api/promises` leaves out of the quick tier. */
import { lockContract } from "../../api/contracts/lock.ts";
import { useStores } from "../../api/contracts/stores.ts";
import { waitContract } from "../../api/contracts/wait.ts";
import { allClients } from "../../support/redis/clients.ts";
import { pollingKind, postgresJs4 } from "../../support/postgres/clients.ts";

const stores = useStores(
  allClients.filter(({ name }) => ["ioredis5", "upstash"].includes(name)),
  [postgresJs4, pollingKind],
);

for (const { name, way, isPostgres, lockWorld, waitWorld } of stores) {
  // PostgreSQL clients differ only in how their waiters are notified.
  if (!isPostgres) lockContract(name, lockWorld);
  waitContract(name, way, waitWorld);
}
