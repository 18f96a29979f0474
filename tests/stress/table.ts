/** Writes the results as a section of the documentation. */
import { readFileSync } from "node:fs";
import process from "node:process";

import type { Results } from "./compare.ts";
import { compared } from "./libraries/all.ts";
import { describe, failureOf } from "./verdict.ts";

const LEGEND =
  `Each library runs as its own documentation shows, on a client with default
settings, and ioredis with \`failoverDetector\` for Sentinel. A client that holds the lock writes to a register on
another server every 10 ms, for as long as the library says that the lock is held.
So two holders at once show in the register, by the times of their checks on one
clock, and not by what a library reports.

- **✓**: never two holders, and the next client got the lock. **✗**: the failure
  follows. After **two holders** stands how many writes came from a client whose
  successor already had the lock.
- **told**: how long after the fault the holder was told that its lock was lost.
  **kept**: it kept the lock until it released it.
- **next**: how long after the fault the next client got the lock; or after the
  release, if the holder released it.
- **\\***: no lock on a single server can prevent a second holder here, but a
  resource can refuse the writes of the first by their
  [fencing tokens](fencing.md). Only writes that the register accepted count.
- **–**: the library can't cancel a wait, or PostgreSQL has no such fault.

The results are of one run. Where only one or two writes are stale, another run may
have none.`;

/**
 * The section, without a heading.
 *
 * @param servers Their names and versions.
 */
export function section(results: Results, servers: string): string {
  const names = Object.keys([...results.values()][0] ?? {});
  const rows = [...results].map(([scenario, byLibrary]) => [
    scenario.needsFencing ? `${scenario.title} \\*` : scenario.title,
    ...names.map((name) => {
      const result = byLibrary[name];
      if (result !== undefined) return describe(scenario, result);
      const isPostgres = compared[name].server === "postgres";
      return isPostgres ? `– ${scenario.redisOnly}` : "–";
    }),
  ]);
  const totals = names.map((name) => `**${passedBy(name, results)}**`);
  const setup = names.map((name) => {
    const { packages, usage } = compared[name];
    return `- **${name}** (${packages.map(withVersion).join(", ")}): ${usage}`;
  });
  return [
    LEGEND,
    table(["what happens", ...names], [...rows, ["**✓**", ...totals]]),
    `Leases last 2 s, or 10 s where the holder has to keep its lock. Node ${process.versions.node}, ${servers}; \`npm run faults\` repeats it.`,
    setup.join("\n"),
  ].join("\n\n");
}

/** What the README has of it. */
export function summary(results: Results): string {
  const fenced = [...results.keys()].filter((it) => it.needsFencing).length;
  const names = Object.keys([...results.values()][0] ?? {});
  return `How many faults each library withstood, such as a suspended process, a
restarted server or a failover: there was never a second holder, and the next client got the lock. For
${fenced} of them that takes [fencing tokens](docs/fencing.md).

${
    table(names.map((name) => name.replace("ours", "this library")), [
      names.map((name) => passedBy(name, results)),
    ])
  }

What happened after each: [Seen under faults](docs/guarantees.md#seen-under-faults).`;
}

/** `13 of 22`: without those that the library can't take part in. */
function passedBy(name: string, results: Results): string {
  const all = [...results].flatMap(([scenario, { [name]: result }]) =>
    result === undefined ? [] : [failureOf(scenario, result)]
  );
  const passed = all.filter((failure) => failure === undefined).length;
  return `${passed} of ${all.length}`;
}

function table(head: readonly string[], rows: readonly string[][]): string {
  return [head, head.map(() => "---"), ...rows]
    .map((cells) => `| ${cells.join(" | ")} |`).join("\n");
}

/** `redlock 5.0.0-beta.2` */
function withVersion(name: string): string {
  const manifest = new URL(
    `../bench/node_modules/${name}/package.json`,
    import.meta.url,
  );
  const { version } = JSON.parse(readFileSync(manifest, "utf8"));
  return `${name} ${version.replace(/^v/, "")}`;
}
