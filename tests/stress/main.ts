/** The command line of `npm run faults`, which `tools/faults.mjs` starts. */
import { readFileSync, writeFileSync } from "node:fs";
import process from "node:process";
import { parseArgs } from "node:util";

import { postgresVersion } from "../support/postgres/server.ts";
import { startRedis } from "../support/redis/server.ts";
import { compare } from "./comparison/compare.ts";
import { withSection } from "./comparison/document.ts";
import { compared, libraryNamed } from "./comparison/libraries/all.ts";
import { scenarios } from "./comparison/scenarios/all.ts";
import { checkHistory, readHistory } from "./soak/history.ts";
import { sites, soak } from "./soak/soak.ts";
import { section, summary } from "./comparison/table.ts";
import { describe, failureOf } from "./comparison/verdict.ts";

const PAGE = new URL("../../docs/faults.md", import.meta.url);
const README = new URL("../../README.md", import.meta.url);

const options = parseArgs({
  options: {
    /** The names of the libraries to compare, separated by commas. */
    library: { type: "string", default: Object.keys(compared).join() },
    /** Runs only the scenarios that have this text in their title. */
    scenario: { type: "string", default: "" },
    /** Prints the full result behind each cell of the table. */
    details: { type: "boolean", default: false },
    /** Writes the tables into the documentation. */
    write: { type: "boolean", default: false },
    /** Runs a soak with random faults for this long, instead of the scenarios. */
    seconds: { type: "string" },
    /** The backend of the soak: `redis` or `postgres`. */
    on: { type: "string", default: "redis" },
    /** The seed of the soak's first round. */
    seed: { type: "string" },
    /** Checks the saved history of a failed round again. */
    judge: { type: "string" },
  },
}).values;

// Exiting also stops the servers and the child processes.
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.on(signal, () => process.exit(1));
}

const isFine = options.judge !== undefined
  ? checkSavedHistory(options.judge)
  : options.seconds === undefined
  ? await compareAll()
  : await soak(siteIn(options.on), numberIn("seconds") ?? 0, numberIn("seed"));
process.exit(isFine ? 0 : 1);

/** Prints the violations in a saved history, and returns whether there are none. */
function checkSavedHistory(file: string): boolean {
  const found = checkHistory(readHistory(file));
  console.log(found.join("\n") || "no violation");
  return found.length === 0;
}

/** Prints the table, and returns whether this library passed every scenario. */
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

/** Returns `name` if it is a valid value for `--on`, and throws otherwise. */
function siteIn(name: string): keyof typeof sites {
  if (Object.hasOwn(sites, name)) return name as keyof typeof sites;
  const names = Object.keys(sites).join(" or ");
  throw new Error(`--on must be ${names}, got "${name}"`);
}

/** Parses a numeric option. Returns `undefined` if the option is absent. */
function numberIn(name: "seconds" | "seed"): number | undefined {
  const text = options[name];
  if (text === undefined) return undefined;
  const number = Number(text);
  if (text.trim() !== "" && number >= 0 && number < Infinity) return number;
  throw new Error(`--${name} must be a number from 0, got "${text}"`);
}
