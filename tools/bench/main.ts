/**
 * Runs the benchmark under this runtime, prints its tables, and writes them to
 * results.json, where each runtime has an entry of its own.
 *
 *     node tools/bench/run.mjs [--runtime node,deno,bun] [--suite size] [--quick]
 *
 * A further suite is a file of its own, and a name in the list below.
 */
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { arch, cpus, platform } from "node:os";
import process from "node:process";
import { parseArgs } from "node:util";

import { runtime } from "../../tests/support/process.ts";
import { startRedis } from "../../tests/support/redis_server.ts";
import { cold } from "./cold.ts";
import { compat } from "./compat.ts";
import { contended } from "./contended.ts";
import { handover } from "./handover.ts";
import { type Report, type Settings, tableOf } from "./harness.ts";
import { held } from "./held.ts";
import { manyKeys } from "./many_keys.ts";
import { onceForAll } from "./once.ts";
import { type IoredisPackage, load } from "./packages.ts";
import { permits } from "./permits.ts";
import { postgresLocks } from "./postgres.ts";
import { postgresKeys } from "./postgres_keys.ts";
import { quorum } from "./quorum.ts";
import { quorumWaiting } from "./quorum_waiting.ts";
import type { Results } from "./results.ts";
import { several } from "./several.ts";
import { size } from "./size.ts";
import { uncontended } from "./uncontended.ts";
import { web } from "./web.ts";
import { young } from "./young.ts";

type Suite = (settings: Settings) => Promise<Report | readonly Report[]>;

/** Those that docs/benchmarks.md shows. */
const DOCUMENTED: Record<string, Suite> = {
  cold,
  uncontended,
  many_keys: manyKeys,
  web,
  handover,
  contended,
  held,
  once: onceForAll,
  permits,
  postgres: postgresLocks,
  postgres_keys: postgresKeys,
  quorum,
  size,
  young,
};
const SUITES: Record<string, Suite> = {
  ...DOCUMENTED,
  several,
  quorum_waiting: quorumWaiting,
  compat,
};

const RESULTS = new URL("./results.json", import.meta.url);

const { suite, quick } = parseArgs({
  args: process.argv.slice(2),
  options: {
    suite: { type: "string" },
    quick: { type: "boolean", default: false },
  },
}).values;
const chosen = suite?.split(",") ?? Object.keys(DOCUMENTED);
const unknown = chosen.find((name) => !(name in SUITES));
if (unknown !== undefined) {
  const names = Object.keys(SUITES).join(", ");
  throw new Error(`Unknown suite "${unknown}"; expected one of ${names}`);
}

const server = process.env.REDIS_URL ? undefined : await startRedis();
const url = server?.url ?? process.env.REDIS_URL!;
const { versions } = process as { versions: Record<string, string> };
const version = versions[runtime];
const machine = await machineOf(url);
console.log(`\n## ${runtime} ${version}, ${machine}`);
const reports: Report[] = [];
try {
  for (const name of chosen) {
    try {
      const found = [await SUITES[name]({ url, quick })].flat();
      reports.push(...found);
      for (const report of found) console.log(`\n${tableOf(report)}`);
      // Each at once, as all take a quarter of an hour.
      save();
    } catch (error) {
      // The others are worth having; this one can be run again by itself.
      console.error(`\nThe suite "${name}" failed:`, error);
      process.exitCode = 1;
    }
  }
} finally {
  await server?.stop();
}

/** A suite that was left out this time keeps what it had. */
function save(): void {
  const results: Results = existsSync(RESULTS)
    ? JSON.parse(readFileSync(RESULTS, "utf8"))
    : {};
  results[runtime] = {
    version,
    machine,
    packages: packages(),
    reports: {
      ...results[runtime]?.reports,
      ...Object.fromEntries(reports.map((report) => [report.name, report])),
    },
  };
  writeFileSync(RESULTS, JSON.stringify(results, null, 2) + "\n");
}

/** What it ran on: processors, system and server. */
async function machineOf(url: string): Promise<string> {
  const all = cpus();
  const { Redis } = await load<IoredisPackage>("ioredis");
  const client = new Redis(url);
  const info = await client.info("server");
  client.disconnect();
  const [, redis] = /^redis_version:(.*?)\r?$/m.exec(info) ?? [];
  return `${all.length} cores (${all[0]?.model.trim()}, ${platform()} ` +
    `${arch()}), Redis ${redis} on the same machine`;
}

/** Which version of each package it was. */
function packages(): Record<string, string> {
  const read = (path: string) =>
    JSON.parse(readFileSync(new URL(path, import.meta.url), "utf8"));
  const versionOf = (name: string) =>
    String(read(`./node_modules/${name}/package.json`).version);
  return Object.fromEntries(
    Object.keys(read("./package.json").devDependencies)
      .map((name) => [name, versionOf(name)]),
  );
}
