/** Warnings about a server that evicts locks or is a writable replica, and about unnoticed losses. */
import { assertEquals, assertMatch, assertThrows } from "@std/assert";
import { Redis } from "ioredis";

import { acquireLock, redis } from "@dreamer/utils/lock";
import { concurrently } from "../../support/concurrently.ts";
import { documentedUser } from "../../support/redis/documented_user.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { majorVersion, startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

const PROGRAM = new URL(
  "../../support/programs/warned_user.ts",
  import.meta.url,
);
const POLICY = ["--maxmemory-policy", "volatile-lru"];
const LIMIT = ["--maxmemory", "1gb"];
const EVICTING = [...POLICY, ...LIMIT];

async function warningsOf(...args: string[]): Promise<string[]> {
  await using user = spawnScript(PROGRAM, args);
  return (await user.next("warnings")).warnings as string[];
}

concurrently(({ test }) => {
  test("a policy that evicts causes one warning per process, and no entry in ACL LOG", async () => {
    await using server = await startRedis({ args: EVICTING });
    await server.command(...documentedUser()[0]);
    const url = `redis://locks:password@${server.host}:${server.port}`;
    const [warning, ...others] = await warningsOf("twoClients", url);
    assertMatch(warning, /volatile-lru.*noeviction.*warnings: false/);
    assertEquals(others, []);
    assertEquals(await server.command("ACL", "LOG"), []);
  });

  test("a process that only resumes a lock is warned too", async () => {
    await using server = await startRedis({ args: EVICTING });
    const client = new Redis(server.url);
    const on = redis(client, { warnings: false });
    const json = JSON.stringify(
      (await acquireLock(on, "lock:a", { ttl: 60 })).handOver(),
    );
    client.disconnect();
    assertMatch((await warningsOf("resume", server.url, json))[0], /evicts/);
  });

  test("a server needs both a policy and a limit to evict", async () => {
    for (const args of [POLICY, LIMIT]) {
      await using server = await startRedis({ args });
      assertEquals(await warningsOf("twoClients", server.url), []);
    }
  });

  test("a writable replica causes a warning, and its primary doesn't", async () => {
    const args = ["--replica-read-only", "no"];
    await using primary = await startRedis({ args });
    await using replica = await startRedis({ args });
    // A replica that is still loading would refuse the lock, so it must never start to load.
    await primary.command("ACL", "SETUSER", "default", "-psync", "-sync");
    await replica.command("REPLICAOF", primary.host, primary.port);
    const [warning] = await warningsOf("twoClients", replica.url);
    assertMatch(warning, /writable replica/);
    assertEquals(await warningsOf("twoClients", primary.url), []);
  });

  test("a server that doesn't know INFO still grants a lock that needs TIME", async () => {
    await using server = await startRedis();
    const send = (words: string[]) =>
      server.command(...words.map((it) => it.replaceAll('"INFO"', '"GONE"')));
    const lock = await acquireLock(send, "lock:a", { fencing: true });
    assertEquals(await lock.release(), true);
  });

  test("for a user without INFO, locks work and nothing is printed", async () => {
    await using denied = await startRedis({ args: EVICTING });
    await denied.command("ACL", "SETUSER", "default", "-info");
    assertEquals(await warningsOf("twoClients", denied.url), []);
    // Before Redis 7, a script can't ask whether it has a permission.
    if (majorVersion() < 7) return;
    assertEquals(await denied.command("ACL", "LOG"), []);
  });

  test("warnings: false applies to the client itself, and reads no settings", async () => {
    await using server = await startRedis({ args: EVICTING });
    await server.command("CONFIG", "RESETSTAT");
    assertEquals(await warningsOf("quiet", server.url), []);
    const stats = String(await server.command("INFO", "commandstats"));
    if (majorVersion() >= 7) assertEquals(/cmdstat_info/.test(stats), false);
    const wrong = { warnings: "no" as unknown as boolean };
    const send = () => Promise.resolve();
    assertThrows(() => redis(send, wrong), TypeError, "must be a boolean");
  });
});

test("a lost lock behind a thrown redirect warns once, and the caller gets its redirect", async () => {
  await using user = spawnScript(
    new URL("../../support/programs/redirecter.ts", import.meta.url),
  );
  const { redirected, warnings } = await user.next("done");
  assertEquals(redirected, [true, false, true, true, true]);
  const [warning, ...others] = warnings as string[];
  assertMatch(
    warning,
    /"first".*If that is a redirect, throw it after the call/,
  );
  assertEquals(others, []);
});

const LATE_RELEASER = new URL(
  "../../support/programs/late_releaser.ts",
  import.meta.url,
);

for (
  const way of [
    "plain",
    "waited",
    "severalKeys",
    "customOwner",
    "slept",
    "acquiredAgain",
  ]
) {
  test(`release() after the lease resolves, and warns once: ${way}`, async () => {
    await using user = spawnScript(LATE_RELEASER, [way, "plain"]);
    const [first, second] = [await user.next(), await user.next()];
    assertEquals([first.result, second.result], [false, false]);
    const [warning, ...others] = first.warnings as string[];
    assertMatch(warning, new RegExp(`"${way}" ran out.*withLock`));
    assertEquals([others, second.warnings], [[], []]);
  });
}

test("release() is quiet if the lease had not run out, or the program has another way to know", async () => {
  const ways = [
    ...["twice", "atLastMoment", "forced", "taken", "signal", "onEvent"],
    ...["withLock", "Lock", "Redlock", "RedisMutex"],
  ];
  await using user = spawnScript(LATE_RELEASER, ways);
  for (const expected of ways) {
    const { way, result, warnings } = await user.next();
    assertEquals([way, result, warnings], [expected, false, []]);
  }
});

for (
  const [way, caller, key, inCaller, inKey] of [
    ["runIdempotent", "secret:undefined", "null-42", "undefined", "null"],
    ["idempotent", "null:secret", "order_undefined", "null", "undefined"],
  ]
) {
  test(`${way}() warns once about the caller ${caller} and the key ${key}, but not about real names`, async () => {
    const rows = [
      ["org:undefinedlabs", "publish:undefined-behavior", []],
      ["annull", "nullify", []],
      ["ann", key, [`the key of an idempotent call contains "${inKey}"`]],
      [caller, key, [
        `the caller of an idempotent call contains "${inCaller}"`,
      ]],
      [caller, key, []],
    ];
    const program = new URL(
      "../../support/programs/tenant.ts",
      import.meta.url,
    );
    await using script = spawnScript(program, [way, JSON.stringify(rows)]);
    for (const [, , expected] of rows) {
      const warnings = (await script.next()).warnings as string[];
      assertEquals(warnings.map((text) => /the .*"/.exec(text)![0]), expected);
    }
  });
}
