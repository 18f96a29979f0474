/** The list in docs/clients.md matches the clients that this folder tests. */
import { assertEquals, assertStringIncludes } from "@std/assert";
import { readFileSync } from "node:fs";

import { allClients } from "../support/clients.ts";
import { allClusterClients } from "../support/cluster_clients.ts";
import { test } from "../support/test.ts";

/** How the page names each client: in the list of all clients, and among those that poll. */
const TITLES: Record<string, [tested: string, polling: string]> = {
  "ioredis": ["ioredis 5 and 6", "ioredis"],
  "ioredis5": ["ioredis 5 and 6", "ioredis"],
  "redis": ["node-redis 3 to 6", "node-redis 6"],
  "redis5": ["node-redis 3 to 6", "node-redis 5"],
  "redis4": ["node-redis 3 to 6", "node-redis 4"],
  "redis3": ["node-redis 3 to 6", "node-redis 3"],
  "redis pool": ["node-redis 3 to 6", "node-redis pools"],
  "upstash": ["@upstash/redis 1", "@upstash/redis"],
  "bun": ["Bun's `RedisClient`", "Bun"],
  "glide": ["Valkey GLIDE 2", "Valkey GLIDE"],
  "deno-redis": ["@db/redis", "@db/redis"],
  "deno-redis pool": ["@db/redis", "@db/redis"],
  "function": ["custom clients", "custom clients"],
  "minimal": ["custom clients", "custom clients"],
};

test("docs/clients.md lists each tested client, and whether its waiters are notified", () => {
  const page = readFileSync(
    new URL("../../docs/clients.md", import.meta.url),
    "utf8",
  );
  const paragraph = (start: string) =>
    page.split("\n\n").find((it) => it.startsWith(start))!.replaceAll(
      "\n",
      " ",
    );
  for (const { name, isNotified } of [...allClients, ...allClusterClients]) {
    const [tested, polling] = TITLES[name.replace(/ cluster$/i, "")];
    assertStringIncludes(paragraph("The test suite runs"), tested);
    assertEquals(
      paragraph("Waiters poll").includes(polling),
      !isNotified,
      name,
    );
  }
});
