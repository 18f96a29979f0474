/** Checks the names on the command line of a search, so that a typo can't make it search nothing. */

/** Returns `given` if it is one of `known`. `what` describes it for the error. */
export function chooseOne<Name extends string>(
  what: string,
  given: string,
  known: readonly Name[],
): Name {
  const name = known.find((it) => it === given);
  if (name !== undefined) return name;
  throw new Error(`"${given}" is no ${what}. Choose from ${known.join(", ")}`);
}

/** Returns the names in `given`, which commas separate, or all of `known` if nothing was given. */
export function chooseMany<Name extends string>(
  what: string,
  given: string | undefined,
  known: readonly Name[],
): readonly Name[] {
  return given?.split(",").map((name) => chooseOne(what, name, known)) ?? known;
}
