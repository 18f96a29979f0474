/** Builds the status page's responses, and protects it against other sites. */

/** Returns a content security policy that allows only the page's own resources. */
function formatSecurityPolicy(nonce: string | undefined): string {
  const allowedSource = nonce === undefined ? "'self'" : `'nonce-${nonce}'`;
  return [
    ...[
      "default-src 'none'",
      `script-src ${allowedSource}`,
      `style-src ${allowedSource}`,
    ],
    ...["connect-src 'self'", "img-src data:", "base-uri 'none'"],
    ...["form-action 'none'", "frame-ancestors 'self'"],
    "require-trusted-types-for 'script'",
  ].join("; ");
}

/** Creates a response that has the security headers and is never cached. */
export function createResponse(
  body: string,
  contentType: string,
  { status = 200, nonce }: { status?: number; nonce?: string | undefined } = {},
): Response {
  return new Response(body, {
    status,
    headers: {
      "content-type": `${contentType}; charset=utf-8`,
      "content-security-policy": formatSecurityPolicy(nonce),
      "cache-control": "no-store",
      "referrer-policy": "no-referrer",
      "x-content-type-options": "nosniff",
    },
  });
}

/** Creates a JSON response. */
export function createJsonResponse(value: unknown, status = 200): Response {
  return createResponse(JSON.stringify(value), "application/json", { status });
}

/** The page's script sends this header. A form on another site can't set headers. */
const PAGE_SCRIPT_HEADER = "x-lock-page";

/**
 * Whether the request came from the page's own script, and not from another site in the
 * same browser. Browsers report the source in `sec-fetch-site` over HTTPS, and in
 * `origin` for every POST.
 */
export function isFromOwnPageScript({ headers, url }: Request): boolean {
  if (!headers.has(PAGE_SCRIPT_HEADER)) return false;
  const site = headers.get("sec-fetch-site");
  if (site !== null) return site === "same-origin";
  const origin = headers.get("origin");
  if (origin === null) return true; // not sent by a browser
  // Refuse an origin that is not a URL, such as the text "null" from a sandboxed frame. The
  // origin's host may match either the request's URL or the `host` header, because a proxy may have
  // changed the host in the URL.
  const host = URL.canParse(origin) ? new URL(origin).host : undefined;
  return host !== undefined &&
    (host === new URL(url).host || host === headers.get("host"));
}
