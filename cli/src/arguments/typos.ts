/** Recognizes a misspelled word, so that a usage error can suggest the right one. */

/**
 * Whether `typed` is `word` with one typo: a missing, extra or wrong letter, or two swapped ones.
 */
export function isTypoOf(typed: string, word: string): boolean {
  let start = 0;
  while (start < word.length && typed[start] === word[start]) start++;
  const [a, b] = [typed.slice(start), word.slice(start)];
  const isAdded = a.slice(1) === b;
  const isOmitted = a === b.slice(1);
  const isReplaced = a.slice(1) === b.slice(1);
  const isSwapped = a.slice(2) === b.slice(2) && a[0] === b[1] && a[1] === b[0];
  return isAdded || isOmitted || isReplaced || isSwapped;
}
