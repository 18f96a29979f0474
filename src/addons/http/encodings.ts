/**
 * Lists the encodings that `fetch()` decompresses on each runtime. We can't tell from the response,
 * because it keeps its `Content-Encoding` header even after `fetch()` has decompressed the body.
 */

/**
 * Whether `fetch()` has decompressed the body, so that `Content-Encoding` no longer describes it.
 */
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

/**
 * Whether `response` is the reply to a request for a range of bytes. The status alone doesn't show
 * that, because some APIs also send 206 for one page of a list.
 */
function isByteRangeResponse({ status, headers }: Response): boolean {
  return status === 206 && /^bytes /i.test(headers.get("Content-Range") ?? "");
}

/** Whether the `fetch()` that returned `response`, under Bun or Node, supports this encoding. */
function canFetchDecompress(encoding: string, response: Response): boolean {
  if (encoding === "zstd") return !isFromOldUndici(response);
  return ["gzip", "x-gzip", "deflate", "br"].includes(encoding);
}

/**
 * Whether `response` comes from undici 6 or older, which can't decompress zstd. Node's `fetch()` is
 * built on undici, and an application may install its own version. We recognize the old versions by
 * the symbol under which a response keeps its state.
 */
function isFromOldUndici(response: Response): boolean {
  return Object.getOwnPropertySymbols(response)
    .some(({ description }) => description === "state");
}
