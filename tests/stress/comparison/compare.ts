/** Runs scenarios with libraries, some at a time. */
import type { RedisServer } from "../../support/redis_server.ts";
import { type Result, runScenario } from "./run_scenario.ts";
import type { Scenario } from "./scenario.ts";

/** What happened in each scenario, by library; `undefined` if it does not apply. */
export type Results = ReadonlyMap<
  Scenario,
  Readonly<Record<string, Result | undefined>>
>;

/** Scenarios mostly sleep; more at once would slow each other down. */
const CONCURRENCY = 6;

/** Runs each of `scenarios` with each of `libraries`, and reports them one by one. */
export async function compare(
  scenarios: readonly Scenario[],
  libraries: readonly string[],
  register: RedisServer,
  onResult: (scenario: Scenario, library: string, result?: Result) => void,
): Promise<Results> {
  const results = new Map(scenarios.map((scenario) => {
    // In the order of the columns, whichever is done first.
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
