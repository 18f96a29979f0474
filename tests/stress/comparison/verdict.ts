/** Decides whether a library passed a scenario, and formats the result as a table cell. */
import type { Result } from "./run_scenario.ts";
import type { Scenario } from "./scenario.ts";

/** Describes how the library failed the scenario, or returns `undefined` if it passed. */
export function failureOf(
  scenario: Scenario,
  { stale, accepted, holder, waiter, error }: Result,
): string | undefined {
  if (error !== undefined) return error;
  if (holder.hasCrashed || waiter.hasCrashed) return "process crashed";
  // A holder can be paused between its check and its write, and only fencing can reject that write.
  // So the order of arrival only counts in scenarios that need fencing.
  const writes = scenario.needsFencing ? accepted : stale;
  if (writes > 0) return `two holders (${count(writes, "write")})`;
  if (scenario.isSurvivable && holder.isLost !== false) return "lock lost";
  if (waiter.enteredAt !== undefined) return undefined;
  return holder.enteredAt === undefined
    ? "nobody got the lock"
    : "next client got no lock";
}

/** Formats the result as a cell of the table. */
export function describe(scenario: Scenario, result: Result): string {
  const { faultAt, holder, waiter, stale } = result;
  const failure = failureOf(scenario, result);
  const parts: string[] = [];
  if (failure !== undefined) parts.push(`**${failure}**`);
  else if (stale > 0) parts.push(`${count(stale, "stale write")} refused`);
  if (holder.isLost && holder.leftAt !== undefined) {
    parts.push(`told ${duration(holder.leftAt - faultAt)}`);
  } else if (scenario.isSurvivable && !failure) parts.push("kept");
  if (waiter.enteredAt !== undefined) {
    const { leftAt = Infinity, isLost } = holder;
    const wasReleased = !isLost && leftAt < waiter.enteredAt;
    const since = wasReleased ? Math.max(leftAt, faultAt) : faultAt;
    parts.push(`next ${duration(waiter.enteredAt - since)}`);
  }
  return `${failure === undefined ? "✓" : "✗"} ${parts.join(", ")}`;
}

/** Formats a duration, such as `12 ms` or `1.9 s`. */
function duration(ms: number): string {
  const shown = Math.max(0, ms);
  return shown < 995
    ? `${Math.round(shown)} ms`
    : `${(shown / 1_000).toFixed(1)} s`;
}

/** Formats a count, such as `1 write` or `2 writes`. */
function count(number: number, noun: string): string {
  return `${number} ${noun}${number === 1 ? "" : "s"}`;
}
