/** The released revisions of the function for supabase-js, which must keep working. */
import { readFileSync } from "node:fs";

/** The name under which the files define the function. */
export const EXPOSED_NAME = '"public".dreamer_lock_call';

/** The statement that creates each released revision, from 1. Never change their files. */
export const RELEASED_FUNCTIONS: readonly string[] = ["1.sql"].map((name) =>
  readFileSync(new URL(`./revisions/${name}`, import.meta.url), "utf8")
);

/** Returns the operations that the function in `statement` accepts, in alphabetical order. */
export function operationsIn(statement: string): string[] {
  return statement.match(/(?<=WHEN ')\w+(?=' THEN)/g)!.sort();
}
