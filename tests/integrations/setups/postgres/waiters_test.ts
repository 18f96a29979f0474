/** A killed or paused waiter on PostgreSQL does not block other callers. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import pg from "pg";

import {
  acquireLock,
  inspectLock,
  LockBackendError,
  LockNotAcquiredError,
  withLock,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { expireOnPostgres } from "../../../api/contracts/stores.ts";
import { untilNotifiable } from "../../../support/notifiable.ts";
import { claimOf } from "../../../support/redis/direct.ts";
import { pgKind } from "../../../support/postgres/clients.ts";
import { startProxy } from "../../../support/network/proxy.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { useDatabases } from "./databases.ts";

const { newDatabase, server, urlOf } = useDatabases();

test("several keys that are released concurrently all become free", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("keys")));
  const on = postgres(db.client);
  // A key whose holder seems to be in a transaction is not passed to a waiter.
  const left = "SELECT key FROM dreamer_lock.locks WHERE holders <> '{}'";
  for (let round = 0; round < 20; round++) {
    await withLock(on, ["a", "b", "c", "d"], () => {});
    assertEquals(await db.query(left), []);
  }
});

test("a dead writer in the queue doesn't block new readers", async () => {
  const url = urlOf("lock", await newDatabase("writer"));
  await using db = await pgKind.open(url);
  await using dying = await pgKind.open(url);
  const on = postgres(db.client);
  const shared = { ttl: 60, shared: true };
  const first = await acquireLock(on, "k", shared);
  const options = { ttl: 60, waitMs: 40_000 };
  const writer = acquireLock(postgres(dying.client), "k", options);
  await untilNotifiable({ on }, "k");
  await assertRejects(() => acquireLock(on, "k", shared), LockNotAcquiredError);
  await Promise.all([
    assertRejects(() => writer, LockBackendError),
    dying.close(),
  ]);
  const second = await acquireLock(on, "k", { ...shared, waitMs: 40_000 });
  assert(first.isAcquired() && second.isAcquired());
  await second.release();
  await first.release();
});

test("a dead waiter doesn't block a call for several keys", async () => {
  const url = urlOf("lock", await newDatabase("two_keys"));
  await using db = await pgKind.open(url);
  await using dying = await pgKind.open(url);
  const on = postgres(db.client);
  const holder = await acquireLock(on, "k", { ttl: 60 });
  const options = { ttl: 60, waitMs: 40_000 };
  const waiter = acquireLock(postgres(dying.client), "k", options);
  await untilNotifiable({ on }, "k");
  await Promise.all([
    assertRejects(() => waiter, LockBackendError),
    dying.close(),
  ]);
  // The lease expires without a release, as if the holder had died too.
  await expireOnPostgres(db, holder.key);
  await until("both are free", async () => {
    const both = await acquireLock(on, ["j", "k"], { throwOnFail: false });
    return await both?.release() ?? false;
  });
});

test("a paused waiter blocks a call for several keys for only one lease", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("once")));
  const on = postgres(db.client);
  const holder = await acquireLock(on, "k", { ttl: 60 });
  // This waiter never polls again, but its process still seems to listen.
  const inbox = "0123456789abcdef";
  const session = new pg.Client(urlOf("lock", "once"));
  await session.connect();
  await session.query(`SELECT pg_advisory_lock_shared(x'${inbox}'::bigint)`);
  const stopped = { ...claimOf("k", 0, inbox), ttlMs: 50, fencing: false };
  await on.queue!.enqueue([stopped]);
  await expireOnPostgres(db, holder.key);
  await until("both are free", async () => {
    const both = await acquireLock(on, ["j", "k"], { throwOnFail: false });
    return await both?.release() ?? false;
  }).finally(() => session.end());
});

test("a waiter that has stopped polling gets a lease of only 2 seconds", async () => {
  await using wire = await startProxy(server().port);
  const url = urlOf("lock", await newDatabase("stopped"));
  await using db = await pgKind.open(url);
  const app = await pgKind.open(
    url.replace(`${server().port}`, `${wire.port}`),
  );
  const on = postgres(db.client);
  const holder = await acquireLock(on, "k", { ttl: 60 });
  const options = { ttl: 60, waitMs: 40_000 };
  const waiter = acquireLock(postgres(app.client), "k", options);
  await untilNotifiable({ on }, "k");
  wire.freeze();
  // Make its last poll 4 seconds old.
  await db.query("UPDATE dreamer_lock.queue SET asked = asked - 4000");
  await holder.release();
  const { held, remainingMs = Infinity } = await inspectLock(on, "k");
  assert(held && remainingMs <= 2_000, `${held}, ${remainingMs} ms`);
  wire.cut();
  await Promise.all([
    assertRejects(() => waiter, LockBackendError),
    app.close(),
  ]);
});
