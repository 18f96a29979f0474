/** Explores PostgreSQL through `pg`, or through a stand-in for Supabase's gateway. */
import type { PostgresClient } from "../../simulation/postgres/clients.ts";
import { startPostgresEngine } from "../../simulation/postgres/site.ts";
import type { Rig } from "../rig.ts";
import { POSTGRES_SCENARIOS } from "./scenarios.ts";

/** Starts the real PostgreSQL. */
export async function startPostgresRig(client: PostgresClient): Promise<Rig> {
  const engine = await startPostgresEngine([client]);
  return {
    scenarios: POSTGRES_SCENARIOS,
    // guarantees.md: "provided that you use the recommended settings"
    checksRecovery: client !== "pg-single",
    mayReorder: true,
    openSite: (observer) => engine.openSite(observer, 0),
    [Symbol.asyncDispose]: () => engine[Symbol.asyncDispose](),
  };
}
