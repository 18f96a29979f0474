/** The table in docs/clients.md matches the clients that this folder tests. */
import { assertEquals, assertStringIncludes } from "@std/assert";
import { readFileSync } from "node:fs";

import { allClients } from "../../support/redis/clients.ts";
import { allClusterClients } from "../../support/redis/cluster_clients.ts";
import { test } from "../../support/test.ts";

/** The row of each client, its versions there, and how the row would name it as one that polls. */
const ROWS: Record<string, [title: string, versions: string, kind?: string]> = {
  "ioredis": ["ioredis", "5 and 6"],
  "ioredis5": ["ioredis", "5 and 6"],
  "redis": ["node-redis", "3 to 6", "version 6"],
  "redis5": ["node-redis", "3 to 6", "version 5"],
  "redis4": ["node-redis", "3 to 6", "version 4"],
  "redis3": ["node-redis", "3 to 6", "version 3"],
  "redis pool": ["node-redis", "3 to 6", "a pool"],
  "upstash": ["@upstash/redis", "1."],
  "bun": ["Bun's `RedisClient`", "1.5"],
  "glide": ["Valkey GLIDE", "2"],
  "deno-redis": ["@db/redis", "0.41"],
  "deno-redis pool": ["@db/redis", "0.41"],
  "function": ["Any other client", "–"],
  "minimal": ["Any other client", "–"],
};

test("docs/clients.md lists each tested client, and whether its waiters are notified", () => {
  const page = readFileSync(
    new URL("../../../docs/clients.md", import.meta.url),
    "utf8",
  );
  for (const { name, isNotified } of [...allClients, ...allClusterClients]) {
    const [title, tested, kind = "poll"] = ROWS[name.replace(/ cluster$/i, "")];
    const row = page.split("\n").find((it) => it.startsWith(`| [${title}]`))!;
    const [, , versions, waiters] = row.split("|").map((cell) => cell.trim());
    assertStringIncludes(versions, tested);
    assertEquals(
      waiters === "Poll" || waiters.includes(kind),
      !isNotified,
      name,
    );
  }
});
