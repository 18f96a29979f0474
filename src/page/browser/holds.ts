/** What the tab knows of each hold: what the server tells, and what it has seen itself. */

import type { LockHolder } from "../../inspect.ts";
import { holdersOf, type Row } from "../view.ts";

/** Stands for the name of a holder or waiter that gave none. */
export const UNLABELLED = "(no label)";

/** A lock as the browser has it. */
export interface SeenRow extends Row {
  /** When the server was asked. */
  readonly at: number;
}

/** One hold of a lock. Times are those of the browser's clock, in milliseconds. */
export interface Hold {
  readonly id: string;
  readonly name: string;
  /** When it began, or when the tab first saw it. */
  readonly since: number;
  /** Whether it began at `since`, and not before. */
  readonly isExact: boolean;
  /** When its lease ends unless it is renewed: `Infinity` without an expiry. */
  readonly endsAt: number;
  /** The length of its lease, or the most that was seen of it. */
  readonly leaseMs: number;
  /** Whether its process renews it: that is what it does, or said that it would. */
  readonly isRenewed: boolean;
  /** Whether a renewal is overdue, so that its process may be gone. */
  readonly isOverdue: boolean;
}

/** A hold that has ended. */
export interface PastHold extends Hold {
  readonly until: number;
}

/** The holds of a lock, the last ones first. */
export interface Known {
  readonly holds: readonly Hold[];
  readonly past: readonly PastHold[];
}

/** How many ended holds to remember for each lock. */
const MOST_PAST = 20;
/**
 * Who renews a lease does so after a third of it. So if less than this part is left, a
 * renewal is missing.
 */
const OVERDUE = 0.55;

/** Adds what `row` tells to what is known of the lock. */
export function learn(before: Known | undefined, row: SeenRow): Known {
  const { at } = row;
  const holds = holdersOf(row).map((holder) =>
    holdOf(row, holder, before?.holds)
  );
  const ended = (before?.holds ?? [])
    .filter(({ id }) => !holds.some((hold) => hold.id === id))
    .map((hold) => ({ ...hold, until: at }));
  return {
    holds,
    past: [...ended, ...before?.past ?? []].slice(0, MOST_PAST),
  };
}

function holdOf(
  { isForeign = false, at }: SeenRow,
  holder: Partial<LockHolder>,
  before: readonly Hold[] | undefined,
): Hold {
  const { id = "", label, heldMs, autoExtend } = holder;
  // JSON has no Infinity.
  const remainingMs = holder.remainingMs ?? Infinity;
  const known = before?.find((hold) => hold.id === id);
  const endsAt = at + remainingMs;
  const leaseMs = Math.max(
    holder.leaseMs ?? 0,
    known?.leaseMs ?? 0,
    remainingMs,
  );
  // Extended by hand, it may outlive its process: `lock-cli once` keeps it so.
  const isKept = remainingMs > (holder.leaseMs ?? Infinity);
  // If nobody says so: a lease only ends later than before if it was renewed.
  const isRenewed = !isKept && (autoExtend ??
    (known !== undefined &&
      (known.isRenewed || endsAt - known.endsAt > leaseMs / 5)));
  return {
    id,
    name: label ?? (isForeign ? "another program" : UNLABELLED),
    since: heldMs === undefined ? known?.since ?? at : at - heldMs,
    // If the tab saw the lock without this hold, it began since then.
    isExact: heldMs !== undefined || (known?.isExact ?? before !== undefined),
    endsAt,
    leaseMs,
    isRenewed,
    isOverdue: isRenewed && remainingMs < leaseMs * OVERDUE,
  };
}
