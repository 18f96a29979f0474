/** Helpers for tests in which a busy PostgreSQL client combines its calls into batches. */
import { acquireLock } from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { intercepted, type OpenPostgres } from "./clients.ts";

/** Options for an attempt whose lease outlasts the test. */
export const TERMS = { ttl: 600, throwOnFail: false } as const;

/** Whether a statement is a batch. */
export const isBatch = (sql: string) => sql.includes("isHurried");

/** Returns keys in descending order, so that a batch has to sort them. */
export const keysOf = (count: number) =>
  Array.from({ length: count }, (_, i) => `key ${count - i}`);

/** Returns a backend whose schema is known to be installed, and the statements that it sends. */
export async function watched(
  { client }: OpenPostgres,
  onBatch: (send: () => Promise<unknown>) => Promise<unknown> = (it) => it(),
) {
  const sent: string[] = [];
  const on = postgres(intercepted(client, (sql, send) => {
    sent.push(sql);
    return isBatch(sql) ? onBatch(send) : send();
  }));
  await acquireLock(on, "first", TERMS);
  sent.length = 0;
  return { on, sent };
}
