/**
 * Tests that this library passes the fault comparison, apart from the failovers, which have their
 * own file. Also tests that the scenarios detect locks with known flaws.
 */
import { assert, assertEquals, assertMatch } from "@std/assert";

import type { Scenario } from "../scenario.ts";
import { scenarios } from "../scenarios/all.ts";
import { failover } from "../scenarios/failover.ts";
import { failureOf } from "../verdict.ts";
import {
  type NamedTest,
  run,
  runAll,
  surviveOnPostgres,
  survives,
} from "../as_tests.ts";

function scenarioNamed(text: string): Scenario {
  const scenario = scenarios.find(({ title }) => title.includes(text));
  assert(scenario !== undefined, `no scenario "${text}"`);
  return scenario;
}

/** Each flaw, the scenario that reveals it, and the expected failure. */
const FLAWS: [flaw: string, title: string, failure: RegExp][] = [
  ["no owner check", "The release reaches the server after", /^two holders/],
  ["no expiry", "The holder's process is killed", /^next client got no lock/],
  ["no clock", "The holder's process is suspended", /^two holders/],
];

const others = scenarios.filter((it) => !failover.includes(it));
const tests: NamedTest[] = [
  ...FLAWS.map(([flaw, title, failure]): NamedTest => [
    `the comparison fails a lock with ${flaw}, and passes a correct lock`,
    async () => {
      // These locks aren't renewed, so their lease has to last until the fault.
      const scenario = { ...scenarioNamed(title), leaseMs: 8_000 };
      const [caught, passed] = await Promise.all([
        run(scenario, flaw),
        run(scenario, "simple lock"),
      ]);
      const found = failureOf(scenario, caught) ?? "no failure";
      assertMatch(found, failure, JSON.stringify(caught));
      assertEquals(failureOf(scenario, passed), undefined);
    },
  ]),
  ...others.map(survives),
  ...surviveOnPostgres(others),
];

runAll("the fault comparison", tests);
