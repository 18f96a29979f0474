/**
 * Knows which encodings `fetch()` decompresses on each platform. A response doesn't show that,
 * because it keeps its `Content-Encoding` either way.
 */

/** Whether `fetch()` has decompressed the body, so that `Content-Encoding` no longer describes it. */
export function wasDecompressedByFetch(response: Response): boolean {
  const { url, headers } = response;
  const encoding = headers.get("Content-Encoding")?.toLowerCase();
  // Only a response of `fetch()` has a URL.
  if (!url || encoding === undefined) return false;

  const isGzipOrBrotli = encoding === "gzip" || encoding === "br";
  // Deno doesn't decompress the response to a request for a range.
  if ("Deno" in globalThis) {
    return isGzipOrBrotli && !isByteRangeResponse(response);
  }
  const encodings = encoding.split(",").map((name) => name.trim());
  if ("Bun" in globalThis) {
    const compressions = encodings.filter((name) => name !== "identity");
    return compressions.length === 1 &&
      canFetchDecompress(compressions[0]!, response);
  }
  const isCloudflare = "WebSocketPair" in globalThis;
  if (isCloudflare) return isGzipOrBrotli;
  // Only Node decompresses a body that has been compressed several times.
  return encodings.every((name) => canFetchDecompress(name, response));
}

/** Some APIs also use the status 206 for a page of a list, which needs no request for a range. */
function isByteRangeResponse({ status, headers }: Response): boolean {
  return status === 206 && /^bytes /i.test(headers.get("Content-Range") ?? "");
}

/** Whether the `fetch()` that returned `response`, under Bun or Node, supports this encoding. */
function canFetchDecompress(encoding: string, response: Response): boolean {
  if (encoding === "zstd") return !isFromOldUndici(response);
  return ["gzip", "x-gzip", "deflate", "br"].includes(encoding);
}

/**
 * Node's `fetch()` is the package undici, of which an application may have its own version. Up to
 * version 6, it has no zstd, and a response keeps its state under a symbol.
 */
function isFromOldUndici(response: Response): boolean {
  return Object.getOwnPropertySymbols(response)
    .some(({ description }) => description === "state");
}
