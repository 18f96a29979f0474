/**
 * Describes where a 301, 307 or 308 sends its client, who can repeat the method, body and key there.
 * A 302 doesn't count, because handlers also send it after they have done their work.
 *
 * A destination is a path with its query. It starts with a host only if the redirect changes that,
 * because each server may see another one. It never has a scheme, because a server behind a proxy
 * sees `http` where its client used `https`.
 */

/** Returns the destination of the response to `url`, if it is such a redirect to another address. */
export function findRedirectDestination(
  { status, headers }: Response,
  url: string,
): string | undefined {
  if (![301, 307, 308].includes(status)) return undefined;
  const from = new URL(url);
  let to: URL;
  try {
    to = new URL(headers.get("Location") ?? "", from);
  } catch {
    return undefined; // No client can follow an invalid URL.
  }
  if (to.host !== from.host) return to.host + pathAndQueryOf(to);
  return pathAndQueryOf(to) === pathAndQueryOf(from)
    ? undefined
    : pathAndQueryOf(to);
}

/** Whether a request for `url` has arrived at `destination`. */
export function isUrlAtDestination(url: string, destination: string): boolean {
  const parsed = new URL(url);
  return [pathAndQueryOf(parsed), parsed.host + pathAndQueryOf(parsed)]
    .includes(destination);
}

function pathAndQueryOf({ pathname, search }: URL): string {
  return pathname + search;
}
