/** `ttl` and `ttlMs`: the two units of a lease, and the warning about the wrong one. */
import { assert, assertEquals, assertMatch, assertRejects } from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  DistributedLock,
  fencedSet,
  lead,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { spawnScript } from "../../support/processes/process.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

let client: Redis;

const server = useRedis({
  setUp() {
    client = new Redis(server.url);
  },
  tearDown: () => client.quit(),
});

type Lease = { ttl?: number; ttlMs: number };

/** Each function that accepts a lease. An entry calls `look` while its key has that lease. */
const uses: Record<
  string,
  (key: string, lease: Lease, look: () => Promise<void>) => Promise<unknown>
> = {
  "acquireLock()": async (key, lease, look) => {
    await using _ = await acquireLock(client, key, lease);
    await look();
  },
  "withLock()": (key, lease, look) => withLock(client, key, look, lease),
  "once()": (key, lease, look) =>
    once(client, key, look, { keep: 0, ...lease }),
  "lead()": (key, lease, look) => lead(client, key, look, lease),
  "fencedSet()": (key, lease, look) =>
    fencedSet(client, key, "value", 1, lease).then(look),
};

async function assertLease(key: string): Promise<void> {
  const leftMs = await client.pttl(key);
  assert(leftMs > 300_000 && leftMs <= 600_000, `${leftMs} ms`);
}

for (const [name, use] of Object.entries(uses)) {
  test(`${name} accepts ttlMs, but not together with ttl`, async () => {
    let checks = 0;
    await use(name, { ttlMs: 600_000 }, () => (checks++, assertLease(name)));
    assertEquals(checks, 1);
    await assertRejects(
      () => use(name, { ttl: 1, ttlMs: 1 }, () => Promise.resolve()),
      TypeError,
      "pass either ttl or ttlMs",
    );
  });
}

test("extend() and the constructor accept { ttlMs } in place of seconds", async () => {
  await using extended = await acquireLock(client, "extended");
  await extended.extend({ ttlMs: 600_000 });
  await assertLease("extended");
  await using made = new DistributedLock(client, "made", "owner", {
    ttlMs: 600_000,
  });
  assert(await made.acquire());
  await assertLease("made");
});

test("the error for an invalid ttlMs names that option", async () => {
  const call = (ttlMs: unknown) => () =>
    acquireLock(client, "k", { ttlMs: ttlMs as number });
  await assertRejects(
    call("5"),
    TypeError,
    "ttlMs must be a number of milliseconds",
  );
  await assertRejects(call(0), RangeError, "ttlMs must be greater than 0");
  await assertRejects(call(0.1), RangeError, "ttlMs must be at least 1");
  await assertRejects(call(Infinity), RangeError, "ttlMs must be at most");
});

async function warningsOf(way: string): Promise<string[]> {
  await using user = spawnScript(
    new URL("../../support/programs/ttl_user.ts", import.meta.url),
    [
      way,
    ],
  );
  return (await user.next("warnings")).warnings as string[];
}

test("a ttl that looks like milliseconds warns once, with its length and the remedy", async () => {
  const [warning, ...others] = await warningsOf("option");
  assertMatch(warning, /30000 means 8\.3 hours.*ttlMs: 30000/);
  assertEquals(others, []);
  assertMatch((await warningsOf("extend"))[0], /1000 means 17 minutes/);
});

test("the warning goes to the console if process.emitWarning() throws", async () => {
  assertMatch((await warningsOf("edge"))[0], /30000 means 8\.3 hours/);
});

test("ttlMs, resume() and the APIs of other libraries never warn", async () => {
  assertEquals(await warningsOf("explicit"), []);
});

test("keep and stale each warn once if they look like milliseconds, but not for whole hours", async () => {
  const [keep, stale, ...others] = await warningsOf("keep");
  assertMatch(
    keep,
    /keep is in seconds, so 60000 means 16\.7 hours.*keepMs: 60000/,
  );
  assertMatch(
    stale,
    /stale is in seconds, so 2000 means 33 minutes.*staleMs: 2000/,
  );
  assertEquals(others, []);
});

test("ttl and keep each warn once about a point in time, but not about other long durations", async () => {
  const [[ttl, keep, ...others], [inWrongUnit], forever] = await Promise.all(
    ["time", "timeInWrongUnit", "forever"].map(warningsOf),
  );
  assertMatch(ttl, /ttl is a duration, but got a Unix time.* \d\d years/);
  assertMatch(keep, /keep is a duration, but got a Unix time.* \d\d years/);
  assertMatch(inWrongUnit, /keep is a duration.* \d{5} years/);
  assertEquals([others, forever], [[], []]);
});
