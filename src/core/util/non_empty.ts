/** Tells the compiler that a list has a first entry. */

/** A list with at least one entry. */
export type NonEmpty<T> = readonly [T, ...T[]];
