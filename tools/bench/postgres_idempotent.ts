/** The ways to make a payment idempotent on PostgreSQL: `runIdempotent()`, and hand-written SQL. */
import type { PostgresClient } from "../../src/addons/postgres/mod.ts";
import type { PgPool } from "./packages.ts";
import { loadEntryPoint } from "./postgres_subjects.ts";

/** One way to pay only once for each key. */
export interface Payer {
  readonly name: string;
  /** Throws unless the call gets its receipt, and runs the work exactly if `isFirst`. */
  pay(key: string, isFirst: boolean): Promise<void>;
}

const RECEIPT = { paid: 30, note: "x".repeat(100) };
type Receipt = typeof RECEIPT;

function payerOf(
  name: string,
  run: (key: string, work: () => Receipt) => Promise<Receipt>,
): Payer {
  return {
    name,
    async pay(key, isFirst) {
      let hasRun = false;
      const { paid } = await run(key, () => {
        hasRun = true;
        return RECEIPT;
      });
      if (paid !== RECEIPT.paid || hasRun !== isFirst) {
        throw new Error(`${name} has lost or repeated a payment`);
      }
    },
  };
}

export async function oursIdempotent(pool: PgPool): Promise<Payer> {
  const { postgres } = await loadEntryPoint<
    typeof import("../../src/addons/postgres/mod.ts")
  >("src/addons/postgres/mod");
  const { runIdempotent } = await loadEntryPoint<
    typeof import("../../src/addons/idempotency/mod.ts")
  >("src/addons/idempotency/mod");
  const on = postgres(pool as unknown as PostgresClient);
  const options = { caller: "ann", payload: { amount: RECEIPT.paid } };
  return payerOf(
    "ours on PostgreSQL",
    (key, work) => runIdempotent(on, work, { ...options, key }),
  );
}

/** Claims a key with one statement, and stores the result with another. It neither renews nor waits. */
export async function handWritten(pool: PgPool): Promise<Payer> {
  await pool.query(
    `CREATE TABLE results (key text COLLATE "C" PRIMARY KEY, since timestamptz NOT NULL, result text)`,
  );
  const claim =
    `WITH claimed AS (INSERT INTO results VALUES ($1, now()) ON CONFLICT DO NOTHING)
    SELECT result FROM results WHERE key = $1`;
  const store = "UPDATE results SET result = $2 WHERE key = $1";
  return payerOf("hand-written SQL", async (key, work) => {
    const { rows: [stored] } = await pool.query(claim, [key]);
    if (stored !== undefined) return JSON.parse(String(stored.result));
    const receipt = work();
    await pool.query(store, [key, JSON.stringify(receipt)]);
    return receipt;
  });
}
