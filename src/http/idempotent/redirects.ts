/**
 * Lets a client follow a 307 or 308, after which it sends the same key to the new address.
 *
 * The redirect is stored like any other response, because its handler may have done some work. The
 * response from the new address is therefore stored under a further key.
 */

import { isAt } from "./location.ts";
import { find, type Job, type RequestOutcome, runOrFind } from "./outcome.ts";
import type { Entry } from "./stored.ts";

/** How many redirects `fetch()` follows. The limit keeps a loop from storing ever more of them. */
const MAX_REDIRECTS = 20;

/** Like `runOrFind()`, but passes over the stored redirects that have led the client here. */
export async function runOrFindAfterRedirects(
  job: Job,
): Promise<RequestOutcome> {
  let outcome = await runOrFind(job);
  for (let count = 1; count <= MAX_REDIRECTS; count++) {
    if (outcome.type !== "found") break;
    const next = await passOver(
      outcome.entry,
      withSuffix(job, `redirect:${count}`),
    );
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

/** Gives a job a further key. No client can choose that key, because its own colons are escaped. */
function withSuffix(job: Job, suffix: string): Job {
  const key = `${job.identity.key}:${suffix}`;
  return { ...job, identity: { ...job.identity, key } };
}
