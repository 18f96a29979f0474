/** The table of docs/clients.md says what the tests beside this one show. */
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
  "redis5": "node-redis 5",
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
  "function": "a function",
  "minimal": "four methods",
};

test("docs/clients.md has a line for each client, and it is true", () => {
  const page = readFileSync(
    new URL("../../docs/clients.md", import.meta.url),
    "utf8",
  );
  const [head, , ...rows] = (page.match(/^\|.*\|$/gm) ?? [])
    .map((line) => line.split("|").slice(1, -1).map((cell) => cell.trim()));
  const column = head.findIndex((name) => name.toLowerCase() === runtime);
  const documented = rows.filter((row) => row[column] === "yes")
    .map(([title, _deno, _bun, _node, ...rest]) => [title, ...rest]);

  const lostReply = (resends: unknown) =>
    resends ? "sent again, found" : "cleaned up";
  const actual = [
    ...allClients.map((kind) => ({ ...kind, end: lostReply(kind.resends) })),
    ...allClusterClients.map((kind) => ({ ...kind, end: "–" })),
  ].map(({ name, isCalled, end }) => [
    TITLES[name],
    isCalled ? "notified" : "poll",
    end,
  ]);
  assertEquals(documented.sort(), actual.sort());
});
