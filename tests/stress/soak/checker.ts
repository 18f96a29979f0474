/** Checks the writes in a register for violations, such as too many concurrent holders. */
import type { Entry, Write } from "../servers/register.ts";

/** What a holder writes in a soak. */
export interface SoakEntry extends Entry {
  /**
   * How many holders the lock allows in total. It is 1 for an exclusive lock, and `null` for a
   * shared lock, which allows any number of other shared holders.
   */
  readonly limit: number | null;
  /** The owner of the lock, which identifies the process. */
  readonly owner?: string;
  /**
   * Only present if the entry records that a caller of `once()` received this hold's result. Nobody
   * may compute the result again before this time, in ms on the register's clock.
   */
  readonly keptUntil?: number;
}

/** How far the clocks of two processes on this machine may differ, in ms. */
const CLOCK_MS = 10;

interface Hold {
  readonly limit: number | null;
  readonly token: number | undefined;
  readonly from: number;
  to: number;
}

/**
 * Describes each violation in the writes for one key: too many holders, a fencing token that
 * doesn't increase, or a result that is computed again while it is still kept.
 */
export function violations(writes: readonly (SoakEntry & Write)[]): string[] {
  const holds = new Map<string, Hold>();
  const results: (SoakEntry & Write)[] = [];
  for (const write of byTime(writes)) {
    if (write.keptUntil !== undefined) {
      results.push(write);
      continue;
    }
    const { hold, at, limit, token } = write;
    const known = holds.get(hold);
    if (known) known.to = at;
    else holds.set(hold, { limit, token, from: at, to: at });
  }
  const found: string[] = [];
  let inside: Hold[] = [];
  let greatest = 0;
  for (const hold of holds.values()) {
    inside = inside.filter(({ to }) => to > hold.from);
    const most = Math.min(
      ...[...inside, hold].map(({ limit }) => limit ?? Infinity),
    );
    if (inside.length + 1 > most) {
      const ends = [...inside, hold].map(({ to }) => to);
      const ms = (Math.min(...ends) - hold.from).toFixed(1);
      found.push(
        `${inside.length + 1} holders where ${most} may be, for ${ms} ms`,
      );
    }
    inside.push(hold);
    if (hold.token === undefined) continue;
    if (hold.token <= greatest) {
      found.push(`fencing token ${hold.token} after ${greatest}`);
    }
    greatest = Math.max(greatest, hold.token);
  }
  for (const { at, hold, keptUntil = 0 } of results) {
    for (const [other, { from }] of holds) {
      if (other === hold || from < at || from > keptUntil - CLOCK_MS) continue;
      const ms = (keptUntil - from).toFixed(1);
      found.push(`a result computed again ${ms} ms before its end`);
    }
  }
  return found;
}

function byTime<T extends Entry>(writes: readonly T[]): T[] {
  return [...writes].sort((a, b) => a.at - b.at);
}
