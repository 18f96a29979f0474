/** The exploration of PostgreSQL can fail: it finds each planted mistake with a single fault. */
import { assertEquals } from "@std/assert";

import { test } from "../../../support/test.ts";
import { DOUBLE_ROLLBACK, plant } from "../../simulation/mistakes.ts";
import type { PostgresClient } from "../../simulation/postgres/clients.ts";
import { POSTGRES_MISTAKES } from "../../simulation/postgres/mistakes.ts";
import { programOf, readSources } from "../../simulation/program.ts";
import { runSchedule } from "../schedule.ts";
import { explore, findFirstProblems, type Run } from "../search.ts";
import { startPostgresRig } from "./rig.ts";

type Name = keyof typeof POSTGRES_MISTAKES;

const UNNOTICED = "another holder goes unnoticed";
const TOO_LONG = "a lock counts as held for too long";
const LEFT_BEHIND = "a lock for nobody";

/** Where each mistake shows, and as what. `exploration_test.ts` finds nothing there without it. */
const FINDINGS: Record<
  Name,
  [PostgresClient, scenario: string, problem: string]
> = {
  "a grant to a waiter doesn't wait for the disk": [
    "pg",
    "notification",
    UNNOTICED,
  ],
  "a batch doesn't wait for the disk if it has a release": [
    "pg-single",
    "batch",
    TOO_LONG,
  ],
  "a batch of results doesn't wait for the disk": [
    "pg",
    "busy-results",
    "idempotent work runs again",
  ],
  "a release that a crash has undone is not repeated": [
    "pg",
    "two-keys",
    LEFT_BEHIND,
  ],
  "a withdrawn request is accepted": ["pg", "giving-up", LEFT_BEHIND],
  "a late extension shortens the lease": [
    "supabase-resending",
    "two-extensions",
    TOO_LONG,
  ],
  "guard() doesn't bind its transaction": ["pg", "guard", UNNOTICED],
  "a poll that a release has overtaken is not withdrawn": [
    "pg",
    "notification",
    LEFT_BEHIND,
  ],
  "a release through Supabase withdraws nothing": [
    "supabase-resending",
    "attempt",
    LEFT_BEHIND,
  ],
  "a failed write of a result is not repeated": [
    "pg",
    "idempotency",
    "idempotent work runs again",
  ],
};

const sources = await readSources();

for (const name of Object.keys(POSTGRES_MISTAKES) as Name[]) {
  test(`the exploration finds that ${name}`, async () => {
    const [client, scenario, problem] = FINDINGS[name];
    await using rig = await startPostgresRig(client);
    const program = programOf(plant(sources, POSTGRES_MISTAKES[name]));
    const run: Run = (faults) =>
      runSchedule(program, rig, rig.scenarios[scenario], faults);
    const [found] = await findFirstProblems(explore(run, { maxFaults: 1 }));
    assertEquals(found, problem);
  }, { timeoutMs: 200_000 });
}

test(
  "the exploration finds that a call for several keys rolls back twice",
  async () => {
    await using rig = await startPostgresRig("pg");
    const program = programOf(plant(sources, ...DOUBLE_ROLLBACK));
    const run: Run = (faults) =>
      runSchedule(program, rig, rig.scenarios["two-keys-giving-up"], faults);
    const [found] = await findFirstProblems(explore(run, { maxFaults: 1 }));
    assertEquals(found, TOO_LONG);
  },
  { timeoutMs: 200_000 },
);
