/** A lock that a guarded transaction keeps is never shown as free, even if its lease has ended. */
import { assert, assertEquals } from "@std/assert";
import pg from "pg";

import {
  acquireLock,
  type Backend,
  forceRelease,
  inspectLock,
  listLocks,
  type LockInfo,
  type LockOptions,
} from "@dreamer/utils/lock";
import { guard, postgres, SETUP } from "@dreamer/utils/lock/postgres";
import { pgKind } from "../../../support/postgres/clients.ts";
import { setupOf } from "../../../support/postgres/revisions.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { useDatabases } from "./databases.ts";

const { urlOf, newDatabase, root } = useDatabases();

/** Creates a database in which `web-3` holds the lock `k`, and hangs in a guarded transaction. */
async function hanging(name: string, options: LockOptions = {}, setup = SETUP) {
  const database = await newDatabase(name);
  const [admin, app] = await Promise.all(
    ["postgres", "app"].map((user) => pgKind.open(urlOf(user, database))),
  );
  await admin.query(`SET LOCAL ROLE lock; ${setup}`);
  await admin.query("GRANT USAGE ON SCHEMA dreamer_lock TO app");
  const on = postgres(app.client);
  const terms = { ...options, label: "web-3", throwOnFail: true } as const;
  const lock = await acquireLock(on, "k", terms);
  const tx = new pg.Client(urlOf("app", database)).on("error", () => {});
  await tx.connect();
  const { rows: [{ pid }] } = await tx.query("SELECT pg_backend_pid() AS pid");
  await tx.query("BEGIN");
  await guard(tx, lock);
  const close = () => Promise.all([tx.end(), admin.close(), app.close()]);
  return {
    on,
    admin,
    pid,
    [Symbol.asyncDispose]: async () => void await close(),
  };
}

const summaryOf = ({ held, label, isGuarded, guardPid }: LockInfo) => ({
  held,
  label,
  isGuarded,
  guardPid,
});

const keptBy = (guardPid: number | undefined) => ({
  held: true,
  label: "web-3",
  isGuarded: true,
  guardPid,
});

async function listed(on: Backend) {
  const all = [];
  for await (const info of listLocks(on, "*")) all.push(summaryOf(info));
  return all;
}

const ENDINGS: Record<
  string,
  (it: Awaited<ReturnType<typeof hanging>>) => unknown
> = {
  expired: ({ admin }) =>
    admin.query(`UPDATE dreamer_lock.locks SET holders =
      (SELECT jsonb_object_agg(key, jsonb_set(value, '{1}', '1')) FROM jsonb_each(holders))`),
  ended_by_force: ({ on }) => forceRelease(on, "k"),
};

for (const [how, endLease] of Object.entries(ENDINGS)) {
  test(`a lock whose lease has ${how.replaceAll("_", " ")} is shown as held until its transaction ends`, async () => {
    await using it = await hanging(how);
    const { on, pid } = it;
    assertEquals(summaryOf(await inspectLock(on, "k")), keptBy(pid));
    await endLease(it);
    const info = await inspectLock(on, "k");
    assertEquals([summaryOf(info), info.remainingMs], [keptBy(pid), 0]);
    assertEquals(await listed(on), [keptBy(pid)]);
    assertEquals(await acquireLock(on, "k", { throwOnFail: false }), null);

    await root().query(`SELECT pg_terminate_backend(${info.guardPid})`);
    await until("it is free", async () => !(await inspectLock(on, "k")).held);
    assertEquals(await listed(on), []);
    await using _next = await acquireLock(on, "k");
    assert(!("isGuarded" in await inspectLock(on, "k")));
  });
}

test("among several holders, only the one with a transaction is shown as guarded", async () => {
  await using it = await hanging("several", { permits: 2 });
  const { on, pid } = it;
  await forceRelease(on, "k");
  await using _other = await acquireLock(on, "k", { permits: 2, label: "b" });
  const { isGuarded, holders } = await inspectLock(on, "k");
  assertEquals(isGuarded, true);
  assertEquals(
    holders!.map(({ label, guardPid }) => [label, guardPid]),
    [["web-3", pid], ["b", undefined]],
  );
});

for (const reader of ["lock", "postgres"]) {
  test(`the process id is left out if only ${reader} may read pg_locks`, async () => {
    await using it = await hanging(`only_${reader}`);
    const { on, admin } = it;
    await admin.query(`REVOKE SELECT ON pg_locks FROM PUBLIC;
      GRANT SELECT ON pg_locks TO ${reader}`);
    await forceRelease(on, "k");
    assertEquals(summaryOf(await inspectLock(on, "k")), keptBy(undefined));
    assertEquals(await listed(on), [keptBy(undefined)]);
  });
}

test("an older revision still shows the holder, but not its transaction", async () => {
  await using it = await hanging("older", {}, setupOf(2));
  assertEquals(await listed(it.on), [
    { ...keptBy(undefined), isGuarded: undefined },
  ]);
});
