/** Runs scenarios of the fault comparison as tests. */
import { assert, assertEquals } from "@std/assert";

import { type Result, runScenario } from "./run_scenario.ts";
import type { Scenario } from "./scenario.ts";
import { failureOf } from "./verdict.ts";
import {
  redisMissing,
  type RedisServer,
  startRedis,
} from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

/** How many scenarios run concurrently. Each has about three processes, which mostly sleep. */
const CONCURRENCY = 8;
/** The scenarios of a file share one time limit, which grows by this much for each. */
const LIMIT_PER_TEST_MS = 15_000;

export type NamedTest = [name: string, fn: () => Promise<void>];

let register: Promise<RedisServer> | undefined;

/** Runs a scenario with the library of that name. */
export async function run(
  scenario: Scenario,
  library: string,
): Promise<Result> {
  register ??= startRedis();
  const result = await runScenario(scenario, library, (await register).url);
  assert(result !== undefined, "the scenario does not apply");
  return result;
}

/** Returns a test that this library passes `scenario` on Redis. */
export function survives(scenario: Scenario): NamedTest {
  return testOf(scenario, "ours");
}

/** Returns such tests for PostgreSQL, leaving out the scenarios that only apply to Redis. */
export function surviveOnPostgres(all: readonly Scenario[]): NamedTest[] {
  return all.filter(({ redisOnly }) => redisOnly === undefined)
    .map((scenario) => testOf(scenario, "ours on PostgreSQL"));
}

function testOf(scenario: Scenario, library: string): NamedTest {
  return [`${library}: ${scenario.title}`, async () => {
    const result = await run(scenario, library);
    const failure = failureOf(scenario, result);
    assertEquals(failure, undefined, JSON.stringify(result));
  }];
}

/** Runs the tests of a file, several at a time. */
export function runAll(name: string, tests: readonly NamedTest[]): void {
  const missing = redisMissing();
  if (missing === undefined) {
    test.sideBySide(tests, async () => (await register)?.stop(), {
      atOnce: CONCURRENCY,
      timeoutMs: Math.max(CONCURRENCY, tests.length) * LIMIT_PER_TEST_MS,
    });
  } else test.unavailable(name, missing);
}
