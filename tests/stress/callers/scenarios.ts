/** Defines the scenarios: which calls the two processes make, and when. */
import type { KindName } from "./calls.ts";

/** One call of a scenario. */
export interface PlannedCall {
  readonly kind: KindName;
  /** When it starts, in milliseconds. */
  readonly atMs: number;
  /** How long it works under its lock, in milliseconds. Default: 2. */
  readonly workMs?: number;
}

/** The calls of each process. They are named after their places in these lists: A1, A2 and so on. */
export interface Scenario {
  readonly A: readonly PlannedCall[];
  readonly B: readonly PlannedCall[];
}

/** The calls that are interrupted. The others show whether that harms anyone else. */
export const TARGETS: readonly string[] = ["A1", "A2"];

/** The layouts by name. Each makes a scenario from the kinds of the two targets. */
export const LAYOUTS = {
  /** B has both keys, and each key gets waiters in A that can inherit it from a target. */
  taken: (first, second) => ({
    A: [
      { kind: first, atMs: 2 },
      { kind: second, atMs: 2 },
      { kind: "withLock", atMs: 3 },
      { kind: "second-key", atMs: 9 },
    ],
    B: [
      { kind: "withLock", atMs: 0, workMs: 5 },
      { kind: "second-key", atMs: 0, workMs: 10 },
      { kind: second, atMs: 6 },
    ],
  }),
  /** B has only the second key, whose next holder outlasts the targets. */
  half: (first, second) => ({
    A: [
      { kind: first, atMs: 2 },
      { kind: second, atMs: 2 },
      { kind: "second-key", atMs: 5, workMs: 8 },
    ],
    B: [
      { kind: "second-key", atMs: 0, workMs: 6 },
      { kind: first, atMs: 14 },
    ],
  }),
  /** The keys are free, and the calls start almost together. */
  free: (first, second) => ({
    A: [
      { kind: first, atMs: 0 },
      { kind: second, atMs: 0 },
      { kind: "withLock", atMs: 0 },
      { kind: "second-key", atMs: 2 },
    ],
    B: [{ kind: first, atMs: 1 }],
  }),
} satisfies Record<string, (first: KindName, second: KindName) => Scenario>;

/** The names of all layouts. */
export const LAYOUT_NAMES = Object.keys(LAYOUTS) as (keyof typeof LAYOUTS)[];
