/**
 * Runs the schedules on PostgreSQL that have one fault. The slow tier runs all scenarios with `pg`, and
 * a few with the resending gateway. The full tier runs all with each client.
 */
import { assertEquals } from "@std/assert";

import { isFull, test } from "../../../support/test.ts";
import {
  POSTGRES_CLIENTS,
  type PostgresClient,
} from "../../simulation/postgres/clients.ts";
import { programOf, readSources } from "../../simulation/program.ts";
import { runSchedule } from "../schedule.ts";
import { explore, findFirstProblems, type Run } from "../search.ts";
import { startPostgresRig } from "./rig.ts";
import { POSTGRES_SCENARIOS } from "./scenarios.ts";

const ALL = Object.keys(POSTGRES_SCENARIOS);
const IN_SLOW_TIER: Record<PostgresClient, readonly string[]> = {
  "pg": ALL,
  "pg-single": ["batch"],
  "supabase": [],
  "supabase-resending": [
    "attempt",
    "two-extensions",
    "hand-off",
    "idempotency",
  ],
};

const program = programOf(await readSources());

for (const client of POSTGRES_CLIENTS) {
  for (const name of isFull ? ALL : IN_SLOW_TIER[client]) {
    test(
      `${client}: no single fault breaks a guarantee in "${name}"`,
      async () => {
        await using rig = await startPostgresRig(client);
        const run: Run = (faults) =>
          runSchedule(program, rig, rig.scenarios[name], faults);
        const problems = await findFirstProblems(
          explore(run, { maxFaults: 1 }),
        );
        const command =
          `npm run explore -- ${name} --client ${client} --faults 1`;
        assertEquals(problems, [], command);
      },
      { timeoutMs: 200_000 },
    );
  }
}
