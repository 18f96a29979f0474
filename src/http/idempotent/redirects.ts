/**
 * Lets a client follow a 307 or 308, after which it sends the same key to the new address.
 *
 * The redirect is stored like any other response, because its handler may have done some work. The
 * response from the new address is therefore stored under a further key.
 */

import {
  find,
  type Job,
  type Outcome,
  runOrFind,
  withSuffix,
} from "./outcome.ts";
import type { Entry } from "./stored.ts";

/** How many redirects `fetch()` follows. The limit keeps a loop from storing ever more of them. */
const MAX_REDIRECTS = 20;

/** Like `runOrFind()`, but passes over the stored redirects that have led the client to `url`. */
export async function runOrFindAt(url: string, job: Job): Promise<Outcome> {
  let outcome = await runOrFind(job);
  for (let count = 1; count <= MAX_REDIRECTS; count++) {
    if (outcome.type !== "found" || !isRedirect(outcome.entry)) break;
    const next = await passOver(
      outcome.entry,
      url,
      withSuffix(job, `redirect:${count}`),
    );
    if (next === undefined) break;
    outcome = next;
  }
  return outcome;
}

/** Continues with `next`, or returns `undefined` if the request doesn't come after `redirect`. */
async function passOver(
  redirect: Entry,
  url: string,
  next: Job,
): Promise<Outcome | undefined> {
  if (leadsTo(redirect, url)) return await runOrFind(next);
  const isRetry = redirect.fingerprint === next.identity.fingerprint;
  if (isRetry) return undefined;
  // The request may be misusing the key, so it must not run unless a later redirect leads to it.
  return await find(next);
}

/** Whether a client repeats its method and its body at another address. */
function isRedirect({ status }: Entry): boolean {
  return status === 307 || status === 308;
}

function leadsTo({ headers }: Entry, url: string): boolean {
  const location = new Headers(headers).get("Location");
  if (location === null) return false;
  try {
    return addressOf(new URL(location, url)) === addressOf(new URL(url));
  } catch {
    return false; // No client can follow an invalid URL.
  }
}

/** Leaves out the scheme, because a server behind a proxy sees `http` where its client used `https`. */
function addressOf({ host, pathname, search }: URL): string {
  return host + pathname + search;
}
