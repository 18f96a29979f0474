/**
 * Describes where a 307 or 308 sends its client, who repeats the method, body and key there.
 *
 * A destination is a path with its query. It starts with a host only if the redirect changes that,
 * because each server may see another one. It never has a scheme, because a server behind a proxy
 * sees `http` where its client used `https`.
 */

/** Returns the destination of the response to `url`, if it is such a redirect to another address. */
export function destinationOf(
  { status, headers }: Response,
  url: string,
): string | undefined {
  if (status !== 307 && status !== 308) return undefined;
  const from = new URL(url);
  let to: URL;
  try {
    to = new URL(headers.get("Location") ?? "", from);
  } catch {
    return undefined; // No client can follow an invalid URL.
  }
  if (to.host !== from.host) return to.host + pathOf(to);
  return pathOf(to) === pathOf(from) ? undefined : pathOf(to);
}

/** Whether a request for `url` has arrived at `destination`. */
export function isAt(url: string, destination: string): boolean {
  const here = new URL(url);
  return [pathOf(here), here.host + pathOf(here)].includes(destination);
}

function pathOf({ pathname, search }: URL): string {
  return pathname + search;
}
