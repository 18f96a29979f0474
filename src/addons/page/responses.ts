/** Builds the status page's responses, and protects it against other sites. */

/** Returns a content security policy that allows only the page's own resources. */
function policy(nonce: string | undefined): string {
  const own = nonce === undefined ? "'self'" : `'nonce-${nonce}'`;
  return [
    ...["default-src 'none'", `script-src ${own}`, `style-src ${own}`],
    ...["connect-src 'self'", "img-src data:", "base-uri 'none'"],
    ...["form-action 'none'", "frame-ancestors 'self'"],
    "require-trusted-types-for 'script'",
  ].join("; ");
}

/** Creates a response that has the security headers and is never cached. */
export function reply(
  body: string,
  type: string,
  { status = 200, nonce }: { status?: number; nonce?: string | undefined } = {},
): Response {
  return new Response(body, {
    status,
    headers: {
      "content-type": `${type}; charset=utf-8`,
      "content-security-policy": policy(nonce),
      "cache-control": "no-store",
      "referrer-policy": "no-referrer",
      "x-content-type-options": "nosniff",
    },
  });
}

/** Creates a JSON response. */
export function json(value: unknown, status = 200): Response {
  return reply(JSON.stringify(value), "application/json", { status });
}

/** The page's script sends this header. A form on another site can't set headers. */
const OWN_HEADER = "x-lock-page";

/**
 * Whether the request came from the page's own script, and not from another site in the
 * same browser. Browsers report the source in `sec-fetch-site` over HTTPS, and in
 * `origin` for every POST.
 */
export function isFromPage({ headers, url }: Request): boolean {
  if (!headers.has(OWN_HEADER)) return false;
  const site = headers.get("sec-fetch-site");
  if (site !== null) return site === "same-origin";
  const origin = headers.get("origin");
  if (origin === null) return true; // not sent by a browser
  // A sandboxed frame has the origin "null". A proxy may change the host in the URL.
  const host = URL.canParse(origin) ? new URL(origin).host : undefined;
  return host !== undefined &&
    (host === new URL(url).host || host === headers.get("host"));
}
