/** Lists matching keys in pages, on any backend that can scan. */

import type { Backend } from "./backend.ts";

/** Yields the keys that match a glob pattern. Without `scanPages()`, each page has one key. */
export async function* scanInPages(
  backend: Backend,
  pattern: string,
  isForeignIncluded: boolean,
): AsyncGenerator<readonly string[], void, void> {
  if (backend.scanPages !== undefined) {
    return yield* backend.scanPages(pattern, isForeignIncluded);
  }
  for await (const key of backend.scan!(pattern)) yield [key];
}
