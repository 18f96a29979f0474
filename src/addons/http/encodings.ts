/**
 * Knows which encodings `fetch()` decompresses on each platform. A response doesn't show that,
 * because it keeps its `Content-Encoding` either way.
 */

/** Whether `fetch()` has decompressed the body, so that `Content-Encoding` no longer describes it. */
export function isDecompressed(response: Response): boolean {
  const { url, headers } = response;
  const encoding = headers.get("Content-Encoding")?.toLowerCase();
  // Only a response of `fetch()` has a URL.
  if (!url || encoding === undefined) return false;

  const isGzipOrBrotli = encoding === "gzip" || encoding === "br";
  // Deno doesn't decompress the response to a request for a range.
  if ("Deno" in globalThis) return isGzipOrBrotli && !isByteRange(response);
  const names = encoding.split(",").map((name) => name.trim());
  if ("Bun" in globalThis) {
    const compressions = names.filter((name) => name !== "identity");
    return compressions.length === 1 && isSupported(compressions[0]);
  }
  const isCloudflare = "WebSocketPair" in globalThis;
  if (isCloudflare) return isGzipOrBrotli;
  // Only Node decompresses a body that has been compressed several times.
  return names.every(isSupported);
}

/** Some APIs also use the status 206 for a page of a list, which needs no request for a range. */
function isByteRange({ status, headers }: Response): boolean {
  return status === 206 && /^bytes /i.test(headers.get("Content-Range") ?? "");
}

/** Whether the `fetch()` of Bun or Node supports this encoding. */
function isSupported(encoding: string): boolean {
  if (encoding === "zstd") return supportsZstd();
  return ["gzip", "x-gzip", "deflate", "br"].includes(encoding);
}

/** Node's `fetch()` is the package undici, which has supported zstd since version 7.11. */
function supportsZstd(): boolean {
  const { process } = globalThis as {
    process?: { versions?: Record<string, string | undefined> };
  };
  const version = process?.versions?.undici;
  if (version === undefined) return true;
  const [major, minor] = version.split(".").map(Number);
  return major > 7 || (major === 7 && minor >= 11);
}
