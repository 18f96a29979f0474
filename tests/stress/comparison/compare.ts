/** Runs the scenarios with each library, several at a time. */
import type { RedisServer } from "../../support/redis/server.ts";
import { type Result, runScenario } from "./run_scenario.ts";
import type { Scenario } from "./scenario.ts";

/** The result of each scenario for each library, or `undefined` where it doesn't apply. */
export type Results = ReadonlyMap<
  Scenario,
  Readonly<Record<string, Result | undefined>>
>;

/** Scenarios mostly sleep, but more concurrent runs than this would slow each other down. */
const CONCURRENCY = 6;

/** Runs every scenario with every library, and passes each result to `onResult`. */
export async function compare(
  scenarios: readonly Scenario[],
  libraries: readonly string[],
  register: RedisServer,
  onResult: (scenario: Scenario, library: string, result?: Result) => void,
): Promise<Results> {
  const results = new Map(scenarios.map((scenario) => {
    // Create the columns first, so that their order doesn't depend on which run finishes first.
    const columns = libraries.map((name) => [name, undefined]);
    const row: Record<string, Result | undefined> = Object.fromEntries(columns);
    return [scenario, row];
  }));
  const runs = scenarios.flatMap((scenario) =>
    libraries.map((library) => ({ scenario, library }))
  );
  await Promise.all(Array.from({ length: CONCURRENCY }, async () => {
    for (let run; (run = runs.shift());) {
      const { scenario, library } = run;
      const result = await runScenario(scenario, library, register.url);
      results.get(scenario)![library] = result;
      onResult(scenario, library, result);
    }
  }));
  return results;
}
