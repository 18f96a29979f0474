/** Each way of calling the library fits into a small heap, also with many callers and large values. */
import { assertEquals } from "@std/assert";

import { spawnScript } from "../../support/processes/process.ts";
import { usePostgres, useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

const CROWD = new URL("../../support/programs/crowd.ts", import.meta.url);

/** Each way also fits into half of this. A copy of the result for each caller needs 500. */
const HEAP_MB = 128;
const LIMIT_MS = 120_000;

const servers = { Redis: useRedis(), PostgreSQL: usePostgres() };

const RESULTS = {
  locks: 10_000,
  waiters: { served: 1_000, isWithinLimit: true },
  permits: { served: 1_000, isWithinLimit: true },
  severalKeys: 5_000,
  once: [1_000, 1_000],
  runIdempotent: [1_000, 1_000],
  idempotent: 1_000,
  streams: 1_000,
  listing: 10_000,
  page: { total: 10_000, rows: 500 },
};

for (const [name, server] of Object.entries(servers)) {
  for (const [way, result] of Object.entries(RESULTS)) {
    test(
      `${name}: a crowd fits into a heap of ${HEAP_MB} MB: ${way}`,
      async () => {
        const env = { NODE_OPTIONS: `--max-old-space-size=${HEAP_MB}` };
        await using crowd = spawnScript(CROWD, [way, server.url], env);
        assertEquals(await crowd.next(undefined, LIMIT_MS), { result });
        assertEquals((await crowd.exited).code, 0, crowd.stderr);
      },
      { timeoutMs: LIMIT_MS },
    );
  }
}
