/**
 * Lets a client follow a 307 or 308, after which it sends the same key to the new address.
 *
 * The redirect is stored like any other response, because its handler may have done some work. The
 * response from the new address is therefore stored under a further key.
 */

import { prolongResult } from "../../once/prolong.ts";
import { isAt } from "./location.ts";
import { find, type Job, type RequestOutcome, runOrFind } from "./outcome.ts";
import type { Entry } from "./stored.ts";

/** How many redirects `fetch()` follows. The limit keeps a loop from storing ever more of them. */
const MAX_REDIRECTS = 20;

/** Like `runOrFind()`, but passes over the stored redirects that have led the client here. */
export async function runOrFindAfterRedirects(
  job: Job,
): Promise<RequestOutcome> {
  let current = job;
  let outcome = await runOrFind(current);
  for (let count = 1; count <= MAX_REDIRECTS; count++) {
    if (outcome.type !== "found") break;
    // No client can choose this key, because its own colons are escaped.
    const key = `${job.identity.key}:redirect:${count}`;
    current = jobBehind(current, outcome.entry, key);
    const next = await passOver(outcome.entry, current);
    if (next === undefined) break;
    outcome = next;
  }
  return outcome;
}

/** Continues with `next`, or returns `undefined` unless `entry` is a redirect that came before it. */
async function passOver(
  entry: Entry,
  next: Job,
): Promise<RequestOutcome | undefined> {
  const { url, fingerprint } = next.identity;
  if (entry.destination === undefined) return undefined;
  if (isAt(url, entry.destination)) return await runOrFind(next);
  const isRetry = entry.fingerprint === fingerprint;
  if (isRetry) return undefined;
  // The request may be misusing the key, so it must not run unless a later redirect leads to it.
  return await find(next);
}

/**
 * Returns the job that continues under `key`, after `job` has found `redirect`. A retry reaches its
 * response only through the redirects before it, so they are kept at least as long.
 */
function jobBehind(job: Job, redirect: Entry, key: string): Job {
  const { on, identity, settings } = job;
  const onFinalRun = async (keepMs: number) => {
    await prolongResult(on, identity.key, redirect, keepMs).catch(
      settings.report,
    );
    await job.onFinalRun?.(keepMs);
  };
  return { ...job, identity: { ...identity, key }, onFinalRun };
}
