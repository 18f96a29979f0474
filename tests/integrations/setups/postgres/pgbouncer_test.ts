/** Locks work through a real PgBouncer in transaction mode, where no client keeps its session. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  listLocks,
  LockLostError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import {
  type PgBouncer,
  startPgBouncer,
} from "../../../support/postgres/pgbouncer.ts";
import {
  intercepted,
  pgKind,
  postgresJs,
} from "../../../support/postgres/clients.ts";
import { startPostgres } from "../../../support/postgres/server.ts";
import { after, before, test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const PATIENT = { ttl: 600, waitMs: 60_000 };
const MAY_LISTEN = { allowTimers: "a waiter's subscription outlives it" };

const servers = new AsyncDisposableStack();
let pooler: PgBouncer;
before(async () => {
  const server = servers.use(await startPostgres());
  pooler = servers.use(await startPgBouncer(server, 3));
});
after(async () => {
  await servers[Symbol.asyncDispose]();
  await timersEnd();
});

for (const { name, open } of [pgKind, postgresJs]) {
  test(
    `${name}: a released lock passes to the waiter of another client`,
    async () => {
      await using here = await open(pooler.url);
      await using there = await open(pooler.url);
      const [a, b] = [here, there].map(({ client }) => postgres(client));
      const key = `${name} waits`;
      const first = await acquireLock(a, key, { ...PATIENT, fencing: true });
      const waiting = acquireLock(b, key, { ...PATIENT, fencing: true });
      await until("it waits", async () => (await inspectLock(a, key)).waiting);
      assert(await first.release());
      const second = await waiting;
      assert(second.fencingToken! > first.fencingToken!);
      assertEquals(await acquireLock(a, key, { throwOnFail: false }), null);
      await Promise.all([
        releaseAll(a, { force: true }),
        releaseAll(b, { force: true }),
      ]);
    },
    MAY_LISTEN,
  );

  test(
    `${name}: a guarded transaction keeps its lock, and guard() rejects for a lost lock`,
    async () => {
      await using here = await open(pooler.url);
      await using there = await open(pooler.url);
      const [a, b] = [here, there].map(({ client }) => postgres(client));
      const key = `${name} guards`;
      const lock = await acquireLock(a, key, PATIENT);
      await there.transaction(async (tx) => {
        await guard(tx, lock);
        await forceRelease(b, key);
        assertEquals(await acquireLock(b, key, { throwOnFail: false }), null);
      });
      assert(await acquireLock(b, key));
      await assertRejects(
        () => there.transaction((tx) => guard(tx, lock)),
        LockLostError,
      );
      await Promise.all([
        releaseAll(a, { force: true }),
        releaseAll(b, { force: true }),
      ]);
    },
    MAY_LISTEN,
  );

  test(
    `${name}: 60 callers on 20 keys take turns, and leave no lock behind`,
    async () => {
      await using db = await open(pooler.url);
      const on = postgres(db.client);
      const inside = new Set<string>();
      await Promise.all(Array.from({ length: 60 }, (_, caller) => {
        const key = `${name} many ${caller % 20}`;
        return withLock(on, key, async (lock) => {
          assert(!inside.has(key), "two holders");
          inside.add(key);
          await lock.extend();
          inside.delete(key);
        }, PATIENT);
      }));
      await releaseAll(on, { force: true });
      assertEquals((await listLocks(on, `${name} many *`).next()).done, true);
    },
    MAY_LISTEN,
  );
}

test("attempts for many keys are combined into one statement", async () => {
  await using db = await pgKind.open(pooler.url);
  const sent: string[] = [];
  const on = postgres(
    intercepted(db.client, (sql, send) => (sent.push(sql), send())),
  );
  await acquireLock(on, "combined", PATIENT);
  await Promise.all(
    Array.from({ length: 30 }, (_, i) => acquireLock(on, `combined ${i}`)),
  );
  assert(sent.length < 30, `${sent.length} statements`);
  assertEquals((await releaseAll(on, { force: true })).released, 31);
}, MAY_LISTEN);
