/** The command line; `tools/faults.mjs` starts it. */
import { readFileSync, writeFileSync } from "node:fs";
import process from "node:process";
import { parseArgs } from "node:util";

import { postgresVersion } from "../support/postgres_server.ts";
import { startRedis } from "../support/redis_server.ts";
import { compare } from "./comparison/compare.ts";
import { withSection } from "./comparison/document.ts";
import { compared, libraryNamed } from "./comparison/libraries/all.ts";
import { scenarios } from "./comparison/scenarios/all.ts";
import { checkHistory, readHistory } from "./soak/history.ts";
import { sites, soak } from "./soak/soak.ts";
import { section, summary } from "./comparison/table.ts";
import { describe, failureOf } from "./comparison/verdict.ts";

const PAGE = new URL("../../docs/benchmarks.md", import.meta.url);
const README = new URL("../../README.md", import.meta.url);

const options = parseArgs({
  options: {
    /** Names of libraries, separated by commas. */
    library: { type: "string", default: Object.keys(compared).join() },
    /** Only scenarios with this text in their title. */
    scenario: { type: "string", default: "" },
    /** Whether to print what is behind each cell. */
    details: { type: "boolean", default: false },
    /** Whether to put the table into the documentation. */
    write: { type: "boolean", default: false },
    /** Random faults for so long, instead of the scenarios. */
    seconds: { type: "string" },
    /** Where the locks are meanwhile: `redis` or `postgres`. */
    on: { type: "string", default: "redis" },
    /** What the first round of them follows from. */
    seed: { type: "string" },
    /** The history of a failed round, to be judged again. */
    judge: { type: "string" },
  },
}).values;

// On exit, the servers and processes are ended, too.
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.on(signal, () => process.exit(1));
}

const isFine = options.judge !== undefined
  ? checkSavedHistory(options.judge)
  : options.seconds === undefined
  ? await compareAll()
  : await soak(siteIn(options.on), numberIn("seconds") ?? 0, numberIn("seed"));
process.exit(isFine ? 0 : 1);

/** Prints the violations in a history; gives whether there are none. */
function checkSavedHistory(file: string): boolean {
  const found = checkHistory(readHistory(file));
  console.log(found.join("\n") || "no violation");
  return found.length === 0;
}

/** Prints the table; gives whether our column is without failures. */
async function compareAll(): Promise<boolean> {
  const { library, scenario: part, write } = options;
  const names = library.split(",");
  names.forEach(libraryNamed);
  const chosen = scenarios.filter(({ title }) => title.includes(part));
  if (chosen.length === 0) throw new Error(`No scenario "${part}"`);
  if (write && (part !== "" || names.length < Object.keys(compared).length)) {
    throw new Error("--write needs all libraries and all scenarios");
  }
  let isFine = true;
  await using register = await startRedis();
  const results = await compare(
    chosen,
    names,
    register,
    (scenario, name, result) => {
      const cell = result === undefined ? "–" : describe(scenario, result);
      process.stderr.write(`${name}: ${scenario.title}: ${cell}\n`);
      if (options.details) console.error(result);
      if (name.startsWith("ours") && result) {
        isFine &&= !failureOf(scenario, result);
      }
    },
  );
  const info = String(await register.command("INFO", "server"));
  const redis = /redis_version:(\S+)/.exec(info)?.[1];
  const text = section(
    results,
    `Redis ${redis}, PostgreSQL ${postgresVersion()}`,
  );
  console.log(text);
  if (write) {
    for (const [page, part] of [[PAGE, text], [README, summary(results)]]) {
      writeFileSync(
        page,
        withSection(readFileSync(page, "utf8"), String(part)),
      );
    }
  }
  return isFine;
}

/** The place with that name. */
function siteIn(name: string): keyof typeof sites {
  if (Object.hasOwn(sites, name)) return name as keyof typeof sites;
  const names = Object.keys(sites).join(" or ");
  throw new Error(`--on must be ${names}, got "${name}"`);
}

/** The number that an option gives. */
function numberIn(name: "seconds" | "seed"): number | undefined {
  const text = options[name];
  if (text === undefined) return undefined;
  const number = Number(text);
  if (text.trim() !== "" && number >= 0 && number < Infinity) return number;
  throw new Error(`--${name} must be a number from 0, got "${text}"`);
}
