/** `checkSetup()` finds the unsafe settings of one Redis server, and does no harm to it. */
import {
  assertEquals,
  assertMatch,
  assertNotMatch,
  assertRejects,
} from "@std/assert";
import { createClient } from "redis";

import { acquireLock, redis } from "@dreamer/utils/lock";
import { documentedUser } from "../../../support/redis/documented_user.ts";
import { freePort } from "../../../support/network/ports.ts";
import {
  majorVersion,
  type RedisServer,
  startRedis,
} from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { all, assertLevels, openRedis, PERMITTED, SECRET } from "./findings.ts";

const BY_INFO = [
  "primary",
  "redis-eviction",
  "durability",
  "failover",
  "server-kind",
];

/** A stand-in for another kind of server: `lua` changes the `reply` that scripts get to `command`. */
function disguised(server: RedisServer, command: string, lua: string) {
  const prefix = `local real = redis
    local redis = setmetatable({pcall = function(...)
      local reply = real.pcall(...)
      if table.concat({...}, " ") == "${command}" then ${lua} end
      return reply
    end}, {__index = real})\n`;
  return ([name, script, ...args]: string[]) =>
    server.command(name, prefix + script, ...args);
}

test("a recommended setup passes, and the check leaves no trace", async () => {
  await using server = await startRedis({ args: ["--appendonly", "yes"] });
  await server.command(...documentedUser()[0]);
  const url = server.url.replace("//", "//locks:password@");
  await using client = openRedis({ url });
  await client.ping();
  await server.command("ACL", "LOG", "RESET");
  const expected = {
    ...all("ok", ...BY_INFO, "connection", "clock"),
    ...all("ok", "client-timeouts", "client-failover"),
    "redis-permissions": PERMITTED,
  };
  const found = await assertLevels(redis(client, { label: "a" }), expected);
  assertEquals(Object.keys(found).sort(), Object.keys(expected).sort());
  assertMatch(await client.info(), /rdb_changes_since_last_save:0\r/);
  assertEquals(await server.command("ACL", "LOG"), []);
});

test("the check sends only EVAL with one key, as twemproxy requires", async () => {
  await using server = await startRedis();
  const sent: string[][] = [];
  const send = (words: string[]) => {
    sent.push(words);
    return server.command(...words);
  };
  await (await acquireLock(send, "lock:a")).release();
  // With this setting, the library writes before most scripts on an old server.
  await server.command("CONFIG", "SET", "min-replicas-to-write", 1);
  sent.length = 0;
  await assertLevels(send, { durability: "warning" });
  assertEquals(sent.map(([name, , keys]) => [name, keys]), [["EVAL", "1"]]);
  assertMatch(sent[0][3], /^lock:check:/);
});

test("eviction needs a policy and a limit, and a full server can be checked", async () => {
  await using server = await startRedis();
  await using client = openRedis(server);
  await client.config("SET", "maxmemory-policy", "allkeys-lru");
  await assertLevels(client, { "redis-eviction": "ok" });
  await client.set("cached", "1");
  await client.config("SET", "maxmemory", "1");
  const quiet = redis(client, { warnings: false });
  const found = await assertLevels(quiet, { "redis-eviction": "danger" });
  assertMatch(found["redis-eviction"].message, /allkeys-lru.*evicted 1 key\./);
  await client.config("SET", "maxmemory-policy", "noeviction");
  await assertLevels(client, {
    "redis-eviction": "warning",
    "redis-permissions": PERMITTED,
  });
});

test("a server with noeviction gets a warning once it refuses new locks", async () => {
  await using server = await startRedis({ args: ["--maxmemory", "4mb"] });
  await using client = openRedis(server);
  await assertLevels(client, { "redis-eviction": "ok" });
  const fill = async () => {
    for (let i = 0;; i++) await client.set(`data:${i}`, "x".repeat(10_000));
  };
  await assertRejects(fill, Error, "OOM");
  const found = await assertLevels(client, { "redis-eviction": "warning" });
  assertMatch(found["redis-eviction"].message, /\d+% of its maxmemory/);
});

test("a replica is a danger that causes no reconnect, and its primary gets a warning", async () => {
  await using primary = await startRedis();
  await using replica = await startRedis();
  await replica.command("REPLICAOF", primary.host, primary.port);
  await until(
    "the replica is up",
    async () =>
      /master_link_status:up/.test(`${await replica.command("INFO")}`),
  );
  await using client = openRedis(replica);
  const id = await client.client("ID");
  for (const isReadOnly of ["yes", "no"]) {
    await client.config("SET", "replica-read-only", isReadOnly);
    await assertLevels(client, {
      primary: "danger",
      "redis-permissions": PERMITTED,
    });
  }
  assertEquals(await client.client("ID"), id);
  await using other = openRedis(primary);
  await assertLevels(other, { primary: "ok", failover: "warning" });
});

const REFUSING = "a primary that refuses writes gets a warning";
if (majorVersion() < 7) {
  test.inapplicable(REFUSING, "scripts can still write before Redis 6.2.7");
} else {
  test(REFUSING, async () => {
    const args = ["--min-replicas-to-write", "1"];
    await using server = await startRedis({ args });
    await using client = openRedis(server);
    await assertLevels(client, { primary: "warning" });
  });
}

test("each missing permission is reported, and hides nothing else", async () => {
  await using server = await startRedis();
  await server.command("ACL", "SETUSER", "app", "on", `>${SECRET}`, "+@all");
  const url = server.url.replace("//", `//app:${SECRET}@`);
  await using client = openRedis({ url });
  await client.ping();
  const limit = (rule: string) =>
    server.command("ACL", "SETUSER", "app", "allkeys", "+@all", rule);
  const canAsk = majorVersion() >= 7;
  const asked = canAsk ? ["set", "evalsha"] : [];
  for (const name of ["get", "del", "pttl", "pexpire", ...asked]) {
    await limit(`-${name}`);
    await assertLevels(client, {
      "redis-permissions": "danger",
      primary: "ok",
    });
  }
  await limit("-time");
  await assertLevels(client, {
    "redis-permissions": "warning",
    clock: "unknown",
  });
  await limit("-info");
  const unread = { ...all("unknown", ...BY_INFO), connection: "ok" } as const;
  await assertLevels(client, { ...unread, "redis-permissions": PERMITTED });
  if (canAsk) assertEquals(await server.command("ACL", "LOG"), []);
  await limit("-@scripting");
  await assertLevels(client, { ...unread, "redis-permissions": "danger" });
  await limit("resetkeys");
  await assertLevels(client, { ...unread, "redis-permissions": "unknown" });
});

test("a user who may not write the queue of a lock gets a warning", async () => {
  await using server = await startRedis();
  const url = server.url.replace("//", `//app:${SECRET}@`);
  const refused = majorVersion() < 7 ? "unknown" : "warning";
  for (
    const [rules, level] of [
      [["~app:lock:*"], refused],
      [["~*", "-@sortedset"], refused],
      [["~app:lock:*", "~app:{lock:*}:*"], PERMITTED],
      [["~app:job:*", "~app:{job:*}:*", "~app:lock:check:*"], PERMITTED],
    ] as const
  ) {
    const user = ["app", "reset", "on", `>${SECRET}`, "+@all", ...rules];
    await server.command("ACL", "SETUSER", ...user);
    await using client = openRedis({ url }, { keyPrefix: "app:" });
    await assertLevels(client, { "redis-permissions": level });
  }
});

test("a renamed command counts as refused", async () => {
  for (const name of ["PTTL", "EVAL", ...majorVersion() < 7 ? [] : ["SET"]]) {
    const args = ["--rename-command", name, "OTHER"];
    await using server = await startRedis({ args });
    await using client = openRedis(server);
    await assertLevels(client, {
      "redis-permissions": "danger",
      connection: "ok",
    });
  }
});

test("a client outside the database of its options is a danger", async () => {
  await using server = await startRedis();
  await using beyond = openRedis(server, { db: 99 });
  await assertLevels(beyond, { "redis-database": "danger" });
  const other = await createClient({ url: `${server.url}/2` }).connect();
  await assertLevels(other, { "redis-database": "ok" }).finally(() =>
    other.destroy()
  );
  await using client = openRedis(server, { db: 3 });
  await assertLevels(client, { "redis-database": "ok" });
  await client.select(0);
  await assertLevels(client, { "redis-database": "danger" });
  await server.command("ACL", "SETUSER", "default", "-move");
  await assertLevels(client, { "redis-database": "unknown" });
});

test("a user who may not use the client's database is a danger, but only outside it", async () => {
  await using server = await startRedis();
  await using client = openRedis(server, { db: 2 });
  // Valkey can deny a database to a user, and then refuses a MOVE to it.
  const asValkey =
    `local redis = setmetatable({acl_check_cmd = function(name, _, database)
    return name ~= "MOVE" or database ~= "2"
  end}, {__index = redis})\n`;
  const send = client.sendCommand.bind(client);
  client.sendCommand = (command, ...rest) => {
    if (/^eval$/i.test(command.name)) {
      command.args[0] = asValkey + command.args[0];
    }
    return send(command, ...rest);
  };
  await assertLevels(client, { "redis-database": "unknown" });
  await client.select(0);
  await assertLevels(client, { "redis-database": "danger" });
});

test("a client without an offline queue gets time to connect", async () => {
  await using server = await startRedis();
  await using client = openRedis(server, { enableOfflineQueue: false });
  await assertLevels(client, { connection: "ok", primary: "ok" });
});

test("a rejected login is a danger", async () => {
  await using server = await startRedis({ password: "right" });
  await using client = openRedis({ url: server.url.replace("right", SECRET) });
  const { connection } = await assertLevels(client, { connection: "danger" });
  assertMatch(connection.message, /login/);
  assertEquals(connection.isTransient, undefined);
});

test("any other failed connection names its cause, and says whether it may pass", async () => {
  await using server = await startRedis();
  await using down = openRedis({
    url: `redis://127.0.0.1:${await freePort()}`,
  });
  await using subscriber = openRedis(server, { protocol: 2 });
  await subscriber.subscribe("news");
  await using closed = openRedis(server);
  await closed.quit();
  const cases = [
    [down, /did not reply.*ECONNREFUSED/, true],
    [subscriber, /subscriber mode/, undefined],
    [closed, /client is closed/, undefined],
  ] as const;
  for (const [client, cause, isTransient] of cases) {
    const { connection } = await assertLevels(client, { connection: "danger" });
    assertMatch(connection.message, cause);
    assertEquals(connection.isTransient, isTransient, connection.message);
  }
});

test("stand-ins for Garnet and KeyDB get a warning", async () => {
  await using server = await startRedis();
  for (
    const [command, lua] of [
      ["INFO", `reply = reply .. "garnet_version:2.1.5"`],
      ["INFO", `reply = reply:gsub("role:master", "role:active-replica")`],
    ]
  ) {
    const on = disguised(server, command, lua);
    await assertLevels(on, { "server-kind": "warning", primary: "ok" });
  }
});

test("a missing field is never ok", async () => {
  const args = ["--maxmemory-policy", "volatile-lru"];
  await using server = await startRedis({ args });
  const without = (text: string) =>
    disguised(server, "INFO", `reply = reply:gsub("${text}", "")`);
  await assertLevels(without("maxmemory:0"), { "redis-eviction": "danger" });
  await assertLevels(without("_policy"), { "redis-eviction": "unknown" });
  await assertLevels(without("."), all("unknown", ...BY_INFO));
  const double = () => Promise.resolve(1);
  await assertLevels(
    double,
    all("unknown", ...BY_INFO, "clock", "redis-permissions"),
  );
});

test("a server that forbids INFO in scripts gets a warning, and no advice about permissions", async () => {
  await using server = await startRedis();
  const error = "ERR This Redis command is not allowed from script";
  const cloud = disguised(server, "INFO", `reply = {err = "${error}"}`);
  const { primary } = await assertLevels(cloud, {
    "redis-eviction": "warning",
    primary: "unknown",
  });
  assertNotMatch(primary.remedy, /user/);
  await server.command("ACL", "SETUSER", "default", "-info");
  const send = (words: string[]) => server.command(...words);
  const denied = await assertLevels(send, all("unknown", ...BY_INFO));
  assertMatch(denied.primary.remedy, /\+info/);
});

test("a clock that is ahead or behind gets a warning", async () => {
  await using server = await startRedis();
  for (const [sign, direction] of [["+", /ahead/], ["-", /behind/]] as const) {
    const on = disguised(server, "TIME", `reply[1] = reply[1] ${sign} 60`);
    const { clock } = await assertLevels(on, { clock: "warning" });
    assertMatch(clock.message, direction);
  }
});
