/**
 * The Redis user of the manual can use every feature, and nothing else. The same holds for a user who
 * has only the permissions that `checkSetup()` asks for.
 */
import { assert, assertEquals } from "@std/assert";
import { Cluster, Redis } from "ioredis";
import { readdirSync, readFileSync } from "node:fs";

import {
  acquireLock,
  DistributedLock,
  fencedGet,
  fencedSet,
  forceRelease,
  forgetResult,
  inspectLock,
  lead,
  listLocks,
  type LockTarget,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { Debounce } from "@dreamer/utils/lock/upstash";
import { startCluster } from "../../support/redis/cluster.ts";
import { documentedUser } from "../../support/redis/documented_user.ts";
import {
  majorVersion,
  type RedisServer,
  startRedis,
} from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const LOGIN = { username: "locks", password: "password" };
const SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

/** The commands that locks may run although no key pattern limits them. Anybody may run the first four. */
const KEYLESS = [
  ...["auth", "hello", "quit", "reset"],
  ...["client|id", "client|tracking", "info", "ping", "select", "time"],
  ...["publish", "pubsub|numsub", "subscribe", "unsubscribe", "scan"],
  // These are in `@hash` since Redis 8.10, and affect only the user's own connection.
  ...["himport|prepare", "himport|discard", "himport|discardall"],
];

/** An entry in the reply to `COMMAND`. */
type Command = [string, number, ...unknown[]];

/** Returns the commands and subcommands that the user may run, and whether each takes a key. */
async function commandsOf(server: RedisServer): Promise<Map<string, boolean>> {
  const [keySpecs, subcommands] = [8, 9];
  const partsOf = (command: Command) => command[subcommands] as Command[];
  const all = (await server.command("COMMAND") as Command[])
    .flatMap((each) => partsOf(each).length > 0 ? partsOf(each) : [each]);
  const allowed = new Map<string, boolean>();
  for (const command of all) {
    const [name, arity] = command;
    const words = name.split("|");
    // The user may use this name both as a key and as a channel.
    while (words.length < Math.abs(arity)) words.push("lock:inbox:*");
    const verdict = await server.command("ACL", "DRYRUN", "locks", ...words);
    if (verdict !== "OK") continue;
    allowed.set(name, (command[keySpecs] as unknown[]).length > 0);
  }
  return allowed;
}

async function assertCanDoNothingElse(server: RedisServer): Promise<void> {
  const allowed = await commandsOf(server);
  // Before Redis 7, key patterns don't cover all the keys that SORT reads.
  assert(!allowed.has("sort"));
  const keyless = [...allowed]
    .filter(([, takesKey]) => !takesKey).map(([name]) => name);
  assert(keyless.includes("scan"), `${keyless}`);
  assertEquals(keyless.filter((name) => !KEYLESS.includes(name)), []);
}

/** Returns the commands that our scripts call, even if only after a rare fault. */
function commandsInScripts(): string[] {
  const folder = new URL("../../../src/backends/redis/", import.meta.url);
  return readdirSync(folder, { recursive: true, encoding: "utf8" })
    .filter((file) => file.endsWith(".ts"))
    .map((file) => readFileSync(new URL(file, folder), "utf8"))
    .flatMap((code) => code.match(/(?<=redis\.p?call\(\s*")\w+/g) ?? [])
    .map((name) => name.toLowerCase());
}

async function keysOf(on: LockTarget, options = {}): Promise<string[]> {
  const keys = [];
  for await (const { key } of listLocks(on, "lock:*", options)) keys.push(key);
  return keys;
}

async function useEveryFeature(on: LockTarget): Promise<void> {
  for (const sharing of [{}, { permits: 2 }, { shared: true }]) {
    const holder = await acquireLock(on, "lock:a", { fencing: true });
    const waiter = acquireLock(on, "lock:a", { ...sharing, waitMs: 30_000 });
    await until(
      "the waiter is listed",
      async () => (await keysOf(on, { waiting: true })).length === 1,
    );
    assertEquals((await inspectLock(on, "lock:a")).waiting, 1);
    assertEquals(await keysOf(on), ["lock:a"]);
    assert(await fencedSet(on, "lock:value", "text", holder.fencingToken!));
    assertEquals(
      await fencedGet(on, "lock:value", holder.fencingToken!),
      "text",
    );
    await holder.extend();
    assert(await holder.release());
    const json = JSON.stringify((await waiter).handOver());
    assert(await (await DistributedLock.resume(on, json)).release());
    const { id } = await inspectLock(on, "lock:value");
    assert(await forceRelease(on, "lock:value", { id }));
    await acquireLock(on, "lock:a");
    assert(await forceRelease(on, "lock:a"));
  }
  await withLock(on, ["lock:a", "lock:b"], () => {});
  await lead(on, "lock:leader", () => {});
  await once(on, "lock:once", () => 1, { keep: 60 });
  assertEquals(await once(on, "lock:once", () => 2, { keep: 60 }), 1);
  assert(await forgetResult(on, "lock:once"));
  const message = { caller: "ann", key: 7 };
  await runIdempotent(on, () => "paid", message);
  assertEquals(await runIdempotent(on, () => "again", message), "paid");
  let calls = 0;
  const callback = () => void calls++;
  await new Debounce({ id: "lock:d", redis: on, wait: 1, callback }).call();
  assertEquals(calls, 1);
}

/** Grants what the remedies of `checkSetup()` name, until they name nothing more. */
async function followRemedies(
  on: LockTarget,
  grant: (rules: string[]) => Promise<unknown>,
): Promise<void> {
  for (let step = 0; step < 10; step++) {
    const { findings } = await checkSetup(on);
    const rules = findings.map(({ remedy }) => remedy)
      .filter((remedy) => /grant the Redis user/i.test(remedy))
      .flatMap((remedy) => remedy.match(/(?<= )[-+~&][^\s,.]+/g)!);
    if (rules.length === 0) return;
    assertEquals(rules.filter((rule) => rule.startsWith("-")), []);
    await grant(rules);
  }
  throw new Error("The remedies never end");
}

function closing<Client extends Redis | Cluster>(client: Client) {
  return Object.assign(client, { [Symbol.dispose]: () => client.disconnect() });
}

test(
  "the documented user is refused nothing that a feature needs",
  async () => {
    await using server = await startRedis();
    await server.command(...documentedUser()[0]);
    // Otherwise ioredis tries two commands of its own, and ignores their refusal.
    const quiet = {
      disableClientInfo: true,
      maintNotifications: "disabled" as const,
    };
    const options = { ...LOGIN, ...quiet, db: 2 };
    using client = closing(new Redis(server.url, options));
    const { findings } = await checkSetup(client);
    assert(
      findings.some((it) => it.code === "redis-database" && it.level === "ok"),
    );
    await useEveryFeature(client);
    assertEquals(await server.command("ACL", "LOG"), []);
  },
  SUBSCRIBED,
);

/** Before Redis 7, neither a script nor a test can ask what a user may run. */
function testSinceRedis7(name: string, run: () => Promise<void>): void {
  if (majorVersion() >= 7) test(name, run, SUBSCRIBED);
  else test.inapplicable(name, "asking about a permission needs Redis 7");
}

testSinceRedis7("the documented user can do nothing else", async () => {
  await using server = await startRedis();
  await server.command(...documentedUser()[0]);
  await assertCanDoNothingElse(server);
});

testSinceRedis7(
  "the documented user may run every command of our scripts",
  async () => {
    await using server = await startRedis();
    for (const command of documentedUser()) await server.command(...command);
    const allowed = [...(await commandsOf(server)).keys()]
      .map((name) => name.split("|")[0]);
    const used = commandsInScripts();
    assert(used.includes("renamenx"));
    assertEquals(used.filter((name) => !allowed.includes(name)), []);
  },
);

const BARE_USER = ["reset", "on", ">password", "~lock:*"];

testSinceRedis7(
  "the remedies allow every feature, and nothing else",
  async () => {
    await using server = await startRedis();
    const grant = (rules: string[]) =>
      server.command("ACL", "SETUSER", "locks", ...rules);
    await grant([...BARE_USER, "+info"]);
    using client = closing(new Redis(server.url, LOGIN));
    await followRemedies(client, grant);
    await useEveryFeature(client);
    await assertCanDoNothingElse(server);
    const allowed = await commandsOf(server);
    const ofQueues = commandsInScripts().filter((name) => name[0] === "z");
    assertEquals(ofQueues.filter((name) => !allowed.has(name)), []);
  },
);

testSinceRedis7("the remedies allow every feature in a Cluster", async () => {
  await using cluster = await startCluster();
  const grant = (rules: string[]) =>
    cluster.command("ACL", "SETUSER", "locks", ...rules);
  // Without these commands, the client itself can't connect.
  await grant([...BARE_USER, "+info", "+cluster|slots", "+cluster|info"]);
  const nodes = cluster.masters.map(({ host, port }) => ({ host, port }));
  using client = closing(new Cluster(nodes, { redisOptions: LOGIN }));
  await followRemedies(client, grant);
  await useEveryFeature(client);
});
