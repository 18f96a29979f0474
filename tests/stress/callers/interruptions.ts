/** Defines the two ways to interrupt a call: an action of the program, and a time limit. */
import { ACTION_NAMES, type ActionName } from "./actions.ts";
import type { Effects, Failure } from "./excuses.ts";
import { TARGETS } from "./scenarios.ts";

/** A place at which process A can run other code. */
export interface Point {
  /** The number of a timer, reply or listener. They are counted in the order in which they run. */
  readonly step: number;
  /** How many turns of the microtask queue have passed since that step. */
  readonly microtasks: number | "all";
}

/** An action on the call with the name `target`, at a point. */
export interface PlannedAction extends Point {
  readonly target: string;
  readonly name: ActionName;
}

/** An option of the call with the name `target`, which ends its wait, hold or lease after `ms`. */
export interface TimeLimit {
  readonly target: string;
  readonly name: keyof typeof LIMITS;
  readonly ms: number;
}

/** One deviation of a schedule from its scenario. */
export type Interruption = PlannedAction | TimeLimit;

/** The name of an action or of a time limit. */
export type InterruptionName = Interruption["name"];

/** An option that limits a call, with what it may cause. */
interface Limit extends Effects {
  /** The values to try. They fall before, between and after the steps of a scenario. */
  readonly valuesMs: readonly number[];
}

/** The options by name. */
export const LIMITS = {
  waitMs: {
    valuesMs: Array.from({ length: 20 }, (_, index) => index + 1),
    mayCause: ({ code }) =>
      code === "LOCK_NOT_ACQUIRED" || code === "IDEMPOTENCY_IN_PROGRESS",
  },
  maxHoldMs: {
    valuesMs: [1, 2, 3],
    mayCause: isLossBy("max-hold"),
    maySpoilRun: true,
  },
  ttlMs: {
    // The long lease never ends, but it differs from the lease that the other waiters request.
    valuesMs: [8, 20_000],
    mayCause: isLossBy("expired", "unreachable"),
    maySpoilRun: true,
  },
} satisfies Record<string, Limit>;
const LIMIT_NAMES = Object.keys(LIMITS) as TimeLimit["name"][];

/** Every time limit that the search tries. */
export const TIME_LIMITS: readonly TimeLimit[] = TARGETS.flatMap((target) =>
  LIMIT_NAMES.flatMap((name) =>
    LIMITS[name].valuesMs.map((ms) => ({ target, name, ms }))
  )
);

/** The names of all interruptions. */
export const INTERRUPTION_NAMES: readonly InterruptionName[] = [
  ...ACTION_NAMES,
  ...LIMIT_NAMES,
];

/** Tells an action from a time limit. */
export function isAction(it: Interruption): it is PlannedAction {
  return "step" in it;
}

/** Tells a time limit from an action. */
export function isTimeLimit(it: Interruption): it is TimeLimit {
  return !isAction(it);
}

function isLossBy(...reasons: string[]): (error: Failure) => boolean {
  return ({ code, reason = "" }) =>
    code === "LOCK_LOST" && reasons.includes(reason);
}
