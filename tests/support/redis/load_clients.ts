/**
 * Loading a client's package blocks the process, on a busy machine for so long that the calls of
 * concurrent tests would time out.
 */
import { before } from "../test.ts";
import { clients } from "./clients.ts";
import { startRedis } from "./server.ts";

let loading: Promise<void> | undefined;

/** Opens each client once, before the tests of a file that runs them side by side. */
export function loadClientsFirst(): void {
  before(() => loading ??= loadClients());
}

async function loadClients(): Promise<void> {
  await using server = await startRedis();
  for (const { open } of clients) await (await open(server.url)).close();
  // Some tests open these by name, also in the tiers where `clients` leaves them out.
  for (const name of ["redis3", "redis4", "redis5"]) await import(name);
}
