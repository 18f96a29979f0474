/** Finds two holders at once in the writes of a register. */
import type { Write } from "./register.ts";

/** What the writes for one exclusive lock show. */
export interface Findings {
  /**
   * Writes by a holder whose successor had begun to write, ordered by the
   * writers' common clock: two processes that both believed to hold the lock.
   */
  readonly stale: number;
  /**
   * The same in the order in which the register accepted them: what a resource
   * behind the lock would have suffered.
   */
  readonly accepted: number;
}

/** Judges the writes for one exclusive lock, in their order of arrival. */
export function check(writes: readonly Write[]): Findings {
  return {
    stale: countStale([...writes].sort((a, b) => a.at - b.at)),
    accepted: countStale(writes.filter(({ isRefused }) => !isRefused)),
  };
}

/** Counts writes that come after the first one of a later hold. */
function countStale(writes: readonly Write[]): number {
  const holds = new Set<string>();
  let latest: string | undefined;
  let stale = 0;
  for (const { hold } of writes) {
    if (!holds.has(hold)) latest = hold;
    holds.add(hold);
    if (hold !== latest) stale++;
  }
  return stale;
}
