/**
 * Finds the destination of a 301, 307 or 308 redirect. A client can follow these redirects with the
 * same method, body and `Idempotency-Key`. A 302 doesn't count, because handlers also send it after
 * they have done their work.
 *
 * A destination is a path with its query. It starts with a host only if the redirect changes the
 * host, because each of the application's servers may see a different host name. It never has a
 * scheme, because a server behind a proxy sees `http` where its client used `https`.
 */

/**
 * If the response is a 301, 307 or 308 to an address other than the request's `url`, returns that
 * destination. Otherwise returns `undefined`.
 */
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

/** Whether `url` matches a `destination` that `findRedirectDestination()` has returned. */
export function isUrlAtDestination(url: string, destination: string): boolean {
  const parsed = new URL(url);
  return [pathAndQueryOf(parsed), parsed.host + pathAndQueryOf(parsed)]
    .includes(destination);
}

function pathAndQueryOf({ pathname, search }: URL): string {
  return pathname + search;
}
