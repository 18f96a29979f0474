/** Generates the blocks of docs/benchmarks.md that cover Deno, Bun and Node. */
import { rowsToTable } from "./harness.ts";
import { isDocumented, type Results } from "./results.ts";
import { nameOf, percent, type Row, wrap } from "./rows.ts";

const RUNTIMES = Object.entries({ deno: "Deno", bun: "Bun", node: "Node" });

/** Returns the Markdown of each block, by the name in its marker. */
export function runtimeTablesOf(results: Results): Record<string, string> {
  const table = (report: string, toRow: (row: Row) => Row) =>
    rowsToTable((results.node?.reports[report]?.rows ?? []).map(toRow));
  return {
    machine: machineBlock(results),
    contended: table("contended", (row) => ({
      "acquired/s, released immediately": nameOf(row.lock),
      ...columnsOf(results, "contended", row, "acquisitions/s"),
      "worst-off (Node)": percent(row["worst-off share"]),
      "commands per lock (Node)": row["commands per lock"] ?? "–",
    })),
    uncontended: table("uncontended", (row) => ({
      client: row.client,
      lock: row.lock === "bare"
        ? `${nameOf(row.lock)}, in µs`
        : nameOf(row.lock),
      ...columnsOf(
        results,
        "uncontended",
        row,
        row.lock === "bare" ? "µs" : "relative to bare",
      ),
    })),
    many_keys: rowsToTable(
      (results.node?.reports.many_keys?.rows ?? [])
        .filter((row) => row.client === "ioredis 6")
        .map((row) => ({
          lock: row.lock === "bare"
            ? `${nameOf(row.lock)}, in locks/s`
            : nameOf(row.lock),
          ...columnsOf(
            results,
            "many_keys",
            row,
            row.lock === "bare" ? "locks/s" : "relative to bare",
          ),
        })),
    ),
    idempotent: rowsToTable(
      ["first requests", "replays"].flatMap((kind) =>
        (results.node?.reports.idempotent?.rows ?? []).map((row) => ({
          "per second": `${nameOf(row.lock)}, ${kind}`,
          ...columnsOf(results, "idempotent", row, `${kind}/s`),
        }))
      ),
    ),
    run_idempotent: rowsToTable(
      ["first runs", "replays"].flatMap((kind) =>
        (results.node?.reports.run_idempotent?.rows ?? []).map((row) => ({
          "per second": `${nameOf(row.lock)}, ${kind}`,
          ...columnsOf(results, "run_idempotent", row, `${kind}/s`),
          "round trips": row[`${kind}, round trips`],
        }))
      ),
    ),
    cold: [
      // Deno has the most rows.
      rowsToTable((results.deno?.reports.cold?.rows ?? []).map((row) => ({
        "from start to lock, ms": nameOf(row.lock),
        ...columnsOf(results, "cold", row, "ms from start to lock"),
      }))),
      table("cold", (row) => ({
        "round trips": nameOf(row.lock),
        "first lock": row["first lock, round trips"],
        "first refusal": row["first refusal, round trips"],
      })),
    ].join("\n\n"),
  };
}

/** Returns one figure of a subject under each runtime, or a dash where it failed or didn't run. */
export function columnsOf(
  results: Results,
  report: string,
  { client, lock }: Row,
  figure: string,
): Row {
  return Object.fromEntries(RUNTIMES.map(([runtime, title]) => {
    const cell = results[runtime]?.reports[report]?.rows
      .find((row) => row.client === client && row.lock === lock)?.[figure];
    return [title, cell === undefined || typeof cell === "string" ? "–" : cell];
  }));
}

/** Describes the hardware, and the versions of the runtimes and the packages. */
function machineBlock(results: Results): string {
  const versions = [
    ...RUNTIMES.map(([runtime, title]) => [title, results[runtime]?.version]),
    ...Object.entries(results.node?.packages ?? {}),
  ].filter(([name, version]) => version && name !== "esbuild")
    .map(([name, version]) => `${name} ${version!.replace(/^v/, "")}`);
  const reports = RUNTIMES.flatMap(([runtime]) =>
    Object.values(results[runtime]?.reports ?? {})
      .filter(({ name }) => isDocumented(name, runtime))
  );
  const suitesOn = new Map<string, Set<string>>();
  for (const { name, machine } of reports) {
    suitesOn.set(
      machine,
      (suitesOn.get(machine) ?? new Set<string>()).add(name),
    );
  }
  const [[usual], ...others] = [...suitesOn].sort(([, a], [, b]) =>
    b.size - a.size
  );
  const exceptions = others.map(([machine, suites]) =>
    `The suites \`${[...suites].join("`, `")}\` ran on ${machine}`
  );
  const machines = [usual, ...exceptions].join(". ");
  return wrap(`${machines}. ${versions.join(", ")}.`);
}
