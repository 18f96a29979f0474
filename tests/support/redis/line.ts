/** Checks the members of a queue as Redis stores them. */

/**
 * Whether there are `count` members, all of which can be notified. A process that is slow to
 * subscribe first queues with an owner that has no inbox, and polls.
 */
export function areInLine(members: unknown, count: number): boolean {
  const all = members as string[];
  return all.length === count &&
    all.every((member) => /^\d+ \d+ [0-9a-f]{32}@[0-9a-f]{16}/.test(member));
}
