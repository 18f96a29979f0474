/** Words the dialog in which the user confirms a release. */

import { type Hold, mayBeData, type SeenRow, UNLABELLED } from "./holds.ts";
import { guardAdvice, sharingSentence } from "./words.ts";

/** The texts of the dialog. */
export interface Question {
  readonly heading: string;
  readonly paragraphs: readonly [string, string];
  /** The label of the button that confirms. */
  readonly action: string;
}

/** Asks whether to release `hold`, which is one of the `holds` of `row`. */
export function questionOf(
  row: SeenRow,
  holds: readonly Hold[],
  hold: Hold,
): Question {
  const { key, holders } = row;
  if (mayBeData(row)) {
    return {
      heading: `Delete ${key}? It may hold data`,
      paragraphs: [
        "This key has no expiry and this library didn't set it, so it may hold your " +
        "application's data rather than a lock. Releasing it deletes the key and its value, " +
        "and can't be undone. Continue only if you know that it is a lock.",
        riskOf(row, hold),
      ],
      action: "Delete the key",
    };
  }
  const whose = holders === undefined ? "" : ` for ${hold.name}`;
  return {
    heading: `Release ${key}${whose}?`,
    paragraphs: effects(row, holds, hold),
    action: "Release",
  };
}

/** Explains what releasing `hold` means for the next waiter and for the current holder. */
function effects(
  row: SeenRow,
  holds: readonly Hold[],
  hold: Hold,
): [next: string, holder: string] {
  const { line, kind } = row;
  const next = line?.[0];
  // A waiter of another kind, such as a writer behind readers, needs every holder gone.
  const isLast = holds.length === 1 || next?.kind === kind;
  const who = next?.label === undefined ? "" : `, ${next.label},`;
  const when = isLast ? "" : " after the other holders release it";
  const others = holds.length > 1 ? "The other holders keep the lock." : "";
  const successor = next === undefined
    ? others || "The next caller can acquire the lock."
    : `The next waiter${who} can then acquire the lock${when}.`;
  return [
    sharingSentence(row) +
    (hold.guard === undefined ? successor : guardAdvice(hold).join("")),
    riskOf(row, hold),
  ];
}

/** Warns that a holder keeps working after a release. */
function riskOf({ kind, isForeign }: SeenRow, { name }: Hold): string {
  const holder = name === UNLABELLED ? "its holder" : name;
  const notice = isForeign ? "may never notice" : "may take a while to notice";
  const delay = isForeign || kind !== "exclusive"
    ? ""
    : " If the next holder is in the same process, its callback first waits for the old one, " +
      "for up to half of the ttl.";
  return `Releasing the lock does not stop ${holder}, which ${notice} and can keep writing ` +
    `at the same time as the next holder. Stop that process first if you can.${delay}`;
}
