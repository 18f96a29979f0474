/** The table in docs/clients.md matches the clients that this folder tests. */
import { assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";

import { allClients } from "../support/clients.ts";
import { allClusterClients } from "../support/cluster_clients.ts";
import { runtime } from "../support/process.ts";
import { test } from "../support/test.ts";

const TITLES: Record<string, string> = {
  "ioredis": "ioredis 6",
  "ioredis5": "ioredis 5",
  "ioredis Cluster": "ioredis 6, `Cluster`",
  "redis": "node-redis 6",
  "redis5": "node-redis 5 ([**avoid 5.12**](#ioredis-and-node-redis))",
  "redis4": "node-redis 4",
  "redis3": "node-redis 3",
  "redis pool": "node-redis 6, pool",
  "redis cluster": "node-redis 6, cluster",
  "upstash": "@upstash/redis 1",
  "bun": "Bun's `RedisClient`",
  "glide": "Valkey GLIDE 2",
  "glide cluster": "Valkey GLIDE 2, cluster",
  "deno-redis": "@db/redis",
  "deno-redis pool": "@db/redis, pool",
  "deno-redis cluster": "@db/redis, cluster",
  "function": "A function that sends a command",
  "minimal": "An object with `set`, `get`, `del` and `eval`",
};

test("docs/clients.md lists each tested client, and whether its waiters are notified", () => {
  const page = readFileSync(
    new URL("../../docs/clients.md", import.meta.url),
    "utf8",
  );
  const [head, , ...rows] = (page.match(/^\|.*\|$/gm) ?? [])
    .map((line) => line.split("|").slice(1, -1).map((cell) => cell.trim()));
  const column = head.findIndex((name) => name.toLowerCase() === runtime);
  const documented = rows.filter((row) => row[column] === "yes")
    .map(([title, _deno, _bun, _node, ...rest]) => [title, ...rest]);

  const actual = [...allClients, ...allClusterClients]
    .map((
      { name, isNotified },
    ) => [TITLES[name], isNotified ? "notified" : "poll"]);
  assertEquals(documented.sort(), actual.sort());
});
