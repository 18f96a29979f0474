/** Finds overlapping holders in the writes of a register. */
import type { Write } from "../servers/register.ts";

/** What the writes for one exclusive lock show. */
export interface Findings {
  /**
   * The number of writes that a holder made after its successor's first write, according to the
   * writers' common clock. Each means that two processes believed that they held the lock.
   */
  readonly stale: number;
  /**
   * The number of writes that the register accepted after it had accepted one from a later holder.
   * These writes would have damaged a resource that the lock protects.
   */
  readonly accepted: number;
}

/** Checks the writes for one exclusive lock, which must be in order of arrival. */
export function check(writes: readonly Write[]): Findings {
  return {
    stale: countStale([...writes].sort((a, b) => a.at - b.at)),
    accepted: countStale(writes.filter(({ isRefused }) => !isRefused)),
  };
}

/** Counts the writes that come after the first write of a later hold. */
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
