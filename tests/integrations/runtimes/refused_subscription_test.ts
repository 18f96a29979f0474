/**
 * If a server refuses the connection for notifications, waiters poll, and `push-failed` says why.
 */
import { assertFalse, assertMatch } from "@std/assert";
import { inspect } from "node:util";

import { acquireLock, redis } from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import { allClients, type OpenClient } from "../../support/redis/clients.ts";
import { startCluster } from "../../support/redis/cluster.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};
const USER = ["ACL", "SETUSER", "app", "on", ">secret", "+@all", "~*", "&*"];

/** The commands that make a server refuse new connections, each with the error that results. */
const REFUSALS: Record<string, [command: string[], words: RegExp]> = {
  "a changed password": [
    ["ACL", "SETUSER", "app", "resetpass", ">other"],
    /WRONGPASS/,
  ],
  "too many clients": [
    ["CONFIG", "SET", "maxclients", "1"],
    /max number of clients|too many clients/,
  ],
};

/** Waits for a lock while `server` refuses connections, and returns the errors of `push-failed`. */
async function reportOf(
  { client }: OpenClient,
  server: { command(...words: string[]): Promise<unknown> },
  refusal: string[],
): Promise<string> {
  const errors: unknown[] = [];
  const on = redis(client as IoredisClient, {
    onEvent: (event) =>
      event.type === "push-failed" && errors.push(event.error),
  });
  const holder = await acquireLock(on, "k");
  await server.command(...refusal);
  const waiting = acquireLock(on, "k", { waitMs: 40_000 });
  await until("it is reported", () => errors.length > 0);
  await holder.release();
  await (await waiting).release();
  const text = inspect(errors, { depth: 9 });
  assertFalse(text.includes("secret"), text);
  return text;
}

async function openCluster([{ url }]: readonly RedisServer[]) {
  const { Cluster } = await import("ioredis");
  const redisOptions = { username: "app", password: "secret" };
  const client = new Cluster([url], { redisOptions }).on("error", () => {});
  await client.ping();
  await Promise.all(client.nodes().map((node) => node.ping()));
  const close = () => Promise.resolve(client.disconnect());
  return { client, close, [Symbol.asyncDispose]: close };
}

const latest = allClients.filter(({ name, isNotified }) =>
  isNotified && !/\d$/.test(name)
);

for (const [cause, [refusal, words]] of Object.entries(REFUSALS)) {
  for (const { name, open } of latest) {
    test(`${name}: push-failed names ${cause}`, async () => {
      await using server = await startRedis();
      await server.command(...USER);
      await using it = await open(server.url.replace("//", "//app:secret@"));
      const report = await reportOf(it, server, refusal);
      // Bun's client does not say why a connection has ended.
      assertMatch(report, name === "bun" ? /too many clients.*login/ : words);
    }, STAYS_SUBSCRIBED);
  }

  test(`ioredis Cluster: push-failed names ${cause}`, async () => {
    await using cluster = await startCluster();
    await cluster.command(...USER);
    await using it = await openCluster(cluster.masters);
    assertMatch(await reportOf(it, cluster, refusal), words);
  }, STAYS_SUBSCRIBED);
}
