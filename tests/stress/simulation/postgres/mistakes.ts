/** The mistakes that the search of PostgreSQL and Supabase must find. */
import type { Mistake } from "../mistakes.ts";

/** The mistakes by name. The exploration finds them far sooner than random schedules do. */
export const POSTGRES_MISTAKES = {
  "a grant to a waiter doesn't wait for the disk": [
    /IF outcome.granted = 0 THEN PERFORM dreamer_lock.hurry\(\),/,
    "IF true THEN PERFORM dreamer_lock.hurry(),",
  ],
  "a batch doesn't wait for the disk if it has a release": [
    /WHEN bool_and\(result/,
    "WHEN bool_or(result",
  ],
  "a batch of results doesn't wait for the disk": [
    /WHEN bool_and\(result::jsonb @> /,
    `WHEN bool_and(result = '"done"' OR result::jsonb @> `,
  ],
  "a release that a crash has undone is not repeated": [
    /if \(result.isHurried\)/,
    "if (false)",
  ],
  "a withdrawn request is accepted": [/AND w.seq > /, "AND false AND w.seq > "],
  "a late extension shortens the lease": [/ OR claim.seq < \S+/, ""],
  "guard() doesn't bind its transaction": [
    /PERFORM pg_advisory_xact_lock_shared/,
    "PERFORM ",
  ],
  "a poll that a release has overtaken is not withdrawn": [
    /mayLockAgain = /,
    "mayLockAgain = false && ",
  ],
  "a release through Supabase withdraws nothing": [
    /owner WHERE owner ~/,
    "owner WHERE false AND owner ~",
  ],
  "a failed write of a result is not repeated": [
    /mayStoreAgain = \(error\) => /,
    "$&false && ",
  ],
} as const satisfies Record<string, Mistake>;
