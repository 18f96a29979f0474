/** `checkSetup()` reads the servers through every client, which keeps its locks meanwhile. */
import { assertEquals } from "@std/assert";

import { acquireLock, type LockTarget } from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { postgres } from "@dreamer/utils/lock/postgres";
import { allClients } from "../../support/redis/clients.ts";
import { allClusterClients } from "../../support/redis/cluster_clients.ts";
import {
  pgKind,
  postgresJs,
  postgresJs4,
} from "../../support/postgres/clients.ts";
import {
  type PostgresServer,
  startSmallPostgres,
} from "../../support/postgres/server.ts";
import { runtime } from "../../support/processes/process.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../support/redis/cluster.ts";
import { type RedisGroup, startGroup } from "../../support/redis/sentinel.ts";
import { sentinelClients } from "../../support/redis/sentinel_clients.ts";
import { after, before, test } from "../../support/test.ts";

const resources = new AsyncDisposableStack();
let group: RedisGroup;
let cluster: RedisCluster;
let database: PostgresServer;
before(async () => {
  group = resources.use(await startGroup());
  cluster = resources.use(await startCluster());
  database = resources.use(await startSmallPostgres());
  await cluster.masters[2].command("CONFIG", "SET", "appendonly", "yes");
});
after(() => resources[Symbol.asyncDispose]());

/** The checks that apply to a client, by the start of its name. */
const CLIENT_CODES: [name: RegExp, codes: string[]][] = [
  [/^ioredis Cluster/, ["client-timeouts", "client-version"]],
  [/^ioredis/, ["client-failover", "client-timeouts"]],
  [/^redis5? sentinel/, ["client-errors", "client-version"]],
  [/^redis/, ["client-errors"]],
  [/^bun/, ["client-version"]],
  [/^pg/, ["client-errors", "client-timeouts"]],
];

/** @param durability The expected level for each server, which shows that each one was read. */
async function assertChecked(
  name: string,
  on: LockTarget,
  durability = ["warning"],
): Promise<void> {
  const lock = await acquireLock(on, `lock:${name}`, { ttl: 60 });
  const { isSafe, findings } = await checkSetup(on);
  assertEquals([isSafe, await lock.release()], [true, true]);
  const having = (start: string) =>
    findings.filter(({ code }) => code.startsWith(start));
  assertEquals(having("durability").map(({ level }) => level), durability);
  assertEquals(
    having("client-").map(({ code }) => code).sort(),
    CLIENT_CODES.find(([pattern]) => pattern.test(name))?.[1] ?? [],
  );
  // Before Redis 7, the permission for SET is unknown.
  const unknown = findings.filter(({ level }) => level === "unknown");
  assertEquals(unknown.filter((it) => !/run SET\.$/.test(it.message)), []);
}

for (const { name, open } of allClients) {
  test(`checkSetup() reads Redis through ${name}`, async () => {
    await using it = await open(group.primary.url);
    await assertChecked(name, it.client);
  });
}

for (const { name, open } of sentinelClients) {
  test(`checkSetup() reads the primary through ${name}`, async () => {
    await using it = await open(group);
    await assertChecked(name, it.client);
  });
}

for (const { name, open } of allClusterClients) {
  test(`checkSetup() reads every master through ${name}`, async () => {
    await using it = await open(cluster.urls);
    await assertChecked(name, it.client, ["warning", "warning", "ok"]);
  });
}

for (const { name, open } of [pgKind, postgresJs, postgresJs4]) {
  test(`checkSetup() reads PostgreSQL through ${name}`, async () => {
    await using it = await open(database.url);
    await assertChecked(name, postgres(it.client));
  });
}

if (runtime === "bun") {
  test("checkSetup() reads PostgreSQL through Bun.sql", async () => {
    const { SQL } = await import("bun" as string);
    await using sql = new SQL(database.url);
    await assertChecked("Bun.sql", postgres(sql));
  });
}
