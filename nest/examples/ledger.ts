/** Stands in for the database of the examples. */
import { setTimeout as sleep } from "node:timers/promises";

/** Everything that the examples have written. */
export const ledger: string[] = [];

/** Writes an entry after a short delay, unless `signal` aborts first. */
export async function record(
  entry: string,
  signal?: AbortSignal,
): Promise<void> {
  await sleep(1, undefined, { signal });
  ledger.push(entry);
}
