/** A database with an older or later revision of the schema keeps working. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import connect from "postgres";

import {
  acquireLock,
  DistributedLock,
  forceRelease,
  inspectLock,
  LockNotAcquiredError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { guard, postgres, SETUP } from "@dreamer/utils/lock/postgres";
import {
  REVISION,
  SETUP_IF_OUTDATED,
} from "../../../../src/backends/postgres/schema.ts";
import {
  intercepted,
  type OpenPostgres,
  pgKind,
} from "../../../support/postgres/clients.ts";
import {
  EARLIER_REVISIONS,
  setupOf,
} from "../../../support/postgres/revisions.ts";
import { usePostgres } from "../../../support/servers.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const LISTENS_ON = { allowTimers: "a waiter listens for another second" };
const LATER_SETUP = SETUP.replace(
  `revision ${REVISION} `,
  `revision ${REVISION + 1} `,
);

let root: OpenPostgres;
/** The functions of a new installation. */
let current: unknown;
const server = usePostgres({
  async setUp() {
    root = await pgKind.open(urlOf("postgres", "lock"));
    await root.query("CREATE ROLE app LOGIN");
    await using owner = await pgKind.open(server.url);
    await owner.query(SETUP);
    current = await functionsOf(owner);
  },
  tearDown: () => root.close(),
});

const urlOf = (user: string, database: string) =>
  `postgres://${user}@127.0.0.1:${server.port}/${database}`;

/** Opens a new database as its owner. It has an old revision, which `app` may use. */
async function openOld(
  name: string,
  setup = setupOf(1),
): Promise<OpenPostgres> {
  await root.query(`CREATE DATABASE ${name} OWNER lock`);
  const owner = await pgKind.open(urlOf("lock", name));
  await owner.query(setup);
  await owner.query("GRANT USAGE ON SCHEMA dreamer_lock TO app");
  return owner;
}

const functionsOf = ({ query }: OpenPostgres) =>
  query(`SELECT pg_get_functiondef(oid), proowner, proacl::text FROM pg_proc
    WHERE pronamespace = 'dreamer_lock'::regnamespace ORDER BY proname`);

const lockAndRelease = ({ client }: Pick<OpenPostgres, "client">) =>
  withLock(postgres(client), "free", () => {});

const untilBlocked = (sessions: number) =>
  until(`${sessions} sessions wait`, async () => {
    const sql = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    return (await root.query(sql)).length === sessions;
  });

test("an implicit cast from integer to text doesn't fail the call that upgrades", async () => {
  await using owner = await openOld("implicit_cast");
  await using admin = await pgKind.open(urlOf("postgres", "implicit_cast"));
  // This makes `integer || text` ambiguous.
  await admin.query("CREATE CAST (integer AS text) WITH INOUT AS IMPLICIT");
  await lockAndRelease(owner);
  assertEquals(await functionsOf(owner), current);
});

for (const revision of EARLIER_REVISIONS) {
  const setup = setupOf(revision);
  for (const role of ["lock", "postgres"]) {
    const name = `r${revision}_by_${role}`;
    const who = role === "lock" ? "the owner" : "a superuser";
    test(
      `the first call of ${who} upgrades revision ${revision}, and keeps locks, waiters and results`,
      async () => {
        await using owner = await openOld(name, setup);
        await using app = await pgKind.open(urlOf("app", name));
        await using upgrading = await pgKind.open(urlOf(role, name));
        const on = postgres(app.client);
        await once(on, "result", () => "kept", { keep: 600 });
        const holder = await acquireLock(on, "k");
        const waiter = acquireLock(postgres(app.client), "k", {
          waitMs: 30_000,
        });
        await until(
          "it waits",
          async () => !!(await inspectLock(on, "k")).waiting,
        );

        await app.transaction(async (tx) => {
          await guard(tx, holder);
          await assertRejects(
            () => acquireLock(postgres(upgrading.client), "k"),
            LockNotAcquiredError,
          );
        });
        assertEquals(await functionsOf(owner), current);
        assert(await holder.release());
        assert(await (await waiter).release());
        assertEquals(
          await once(on, "result", () => "lost", { keep: 600 }),
          "kept",
        );
      },
      LISTENS_ON,
    );
  }

  test(`the functions of revision ${revision} can use a holder that has a name`, async () => {
    const name = `r${revision}_named`;
    await using owner = await openOld(name, SETUP);
    await using app = await pgKind.open(urlOf("app", name));
    const on = postgres(app.client);
    let lock = await acquireLock(on, "k", { ttl: 600, fencing: true });
    await lock.extend(900);
    assert((await inspectLock(on, "k", { process: true })).process);
    // An old script leaves a later revision alone, so hide that first.
    await owner.query(
      "CREATE OR REPLACE FUNCTION dreamer_lock.version() RETURNS int LANGUAGE sql AS 'SELECT 1'",
    );
    await owner.query(setup);

    for (const times of [1, 2]) {
      for (let i = 0; i < times; i++) {
        lock = await DistributedLock.resume(on, lock.handOver());
      }
      await lock.extend(100);
      const info = await inspectLock(on, "k", { process: true });
      assert(info.remainingMs! <= 100_000, "the lease is shortened");
      assertEquals(
        [info.process, info.fencingToken],
        [undefined, lock.fencingToken],
      );
    }
    assert(await lock.release());
  });

  test(`inspectLock() counts the holders on revision ${revision}, and lists the oldest`, async () => {
    const name = `r${revision}_inspected`;
    await using _owner = await openOld(name, setup);
    await using app = await pgKind.open(urlOf("app", name));
    const on = postgres(app.client);
    const labels = Array.from({ length: 102 }, (_, i) => `reader ${i}`);
    for (const label of labels) {
      await acquireLock(on, "k", { shared: true, ttl: 600, label });
    }
    const { holders = [], holderCount } = await inspectLock(on, "k");
    await releaseAll(on, { force: true });
    assertEquals(holderCount, labels.length);
    assertEquals(holders.map(({ label }) => label), labels.slice(0, 100));
  });

  test(`an upgrade of revision ${revision} keeps who may call the functions`, async () => {
    await using owner = await openOld(`r${revision}_revoked`, setup);
    await owner.query(`
      REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA dreamer_lock FROM PUBLIC;
      GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA dreamer_lock TO app;
      REVOKE EXECUTE ON FUNCTION dreamer_lock.force_release FROM app`);
    const namesWhere = async (condition: string) => {
      const rows = await owner.query(`SELECT proname FROM pg_proc
        WHERE pronamespace = 'dreamer_lock'::regnamespace
        AND (prosecdef OR proname = 'version') AND ${condition}`);
      return rows.map(({ proname }) => proname);
    };
    const mayCall = (role: string) =>
      `has_function_privilege('${role}', oid, 'EXECUTE')`;
    for (
      const upgrade of [() => lockAndRelease(owner), () => owner.query(SETUP)]
    ) {
      await upgrade();
      assertEquals(await namesWhere(`prosrc ~ 'revision ${REVISION} '`), [
        "version",
      ]);
      assertEquals(await namesWhere(mayCall("public")), []);
      assertEquals(await namesWhere(`NOT ${mayCall("app")}`), [
        "force_release",
      ]);
    }
  });

  test(`a role with only USAGE works with revision ${revision}, and tries no upgrade`, async () => {
    await using owner = await openOld(`r${revision}_usage`, setup);
    await using app = await pgKind.open(urlOf("app", `r${revision}_usage`));
    const old = await functionsOf(owner);
    const sent: string[] = [];
    const on = postgres(
      intercepted(app.client, (sql, send) => (sent.push(sql), send())),
    );
    const lock = await acquireLock(on, ["a", "b"], { fencing: true });
    assertEquals(sent.length, 1, "round trips for the first lock");
    await app.transaction((tx) => guard(tx, lock));
    await lock.extend();
    assert(await lock.release());
    assertEquals(await once(on, "a", () => 7, { keep: 600 }), 7);
    await acquireLock(on, "b", { permits: 2 });
    assert(await forceRelease(on, "b"));
    await releaseAll(on, { force: true });
    assertEquals(await functionsOf(owner), old);
    await owner.query(SETUP);
    assertEquals(await functionsOf(owner), current);
  });
}

test("USAGE is enough after an installation, even if new functions are private by default", async () => {
  const privateByDefault =
    "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC";
  await using _owner = await openOld(
    "private",
    `${privateByDefault}; ${SETUP}`,
  );
  await using app = await pgKind.open(urlOf("app", "private"));
  assertEquals(await withLock(postgres(app.client), "k", () => 7), 7);
});

test("calls that are running during an upgrade finish", async () => {
  await using owner = await openOld("running");
  await using app = await pgKind.open(urlOf("app", "running"));
  const on = postgres(app.client);
  const held = await acquireLock(on, "held", { ttl: 60 });
  const stored = await acquireLock(on, "stored", { ttl: 60 });
  await lockAndRelease(app);
  const calls = await owner.transaction(async (_, query) => {
    await query("SELECT FROM dreamer_lock.locks FOR UPDATE");
    const result = { id: "1", text: "7", keepMs: 600_000, spareMs: 0 };
    const calls = [
      held.release(),
      on.results!.write(stored, { ...result, before: undefined }),
      withLock(on, "free", () => "acquired", { fencing: true }),
    ];
    await untilBlocked(calls.length);
    await query(SETUP);
    return calls;
  });
  assertEquals(await Promise.all(calls), [true, "done", "acquired"]);
  assertEquals((await on.results!.read("stored"))?.text, "7");
  await releaseAll(on, { force: true });
});

test("a call gets its lock although the upgrade fails, and the next process tries again", async () => {
  await using owner = await openOld("failing");
  const first = await functionsOf(owner);
  await owner.transaction(async (_, query) => {
    // This imitates a migration that is still running.
    await query(setupOf(1));
    await lockAndRelease(owner);
  });
  assertEquals(await functionsOf(owner), first);
  await lockAndRelease(owner);
  assertEquals(await functionsOf(owner), current);
});

test("an upgrade prints no notices", async () => {
  await using owner = await openOld("quiet");
  const notices: unknown[] = [];
  const client = connect(urlOf("lock", "quiet"), {
    onnotice: (notice) => notices.push(notice),
  });
  await lockAndRelease({ client }).finally(() => client.end());
  assertEquals([await functionsOf(owner), notices], [current, []]);
});

test("the schema is upgraded again after an old release has run its SETUP", async () => {
  await using owner = await openOld("rolled_back");
  await lockAndRelease(owner);
  await owner.query(setupOf(1));
  await lockAndRelease(owner);
  assertEquals(await functionsOf(owner), current);
});

test("neither a call nor SETUP replaces a later revision", async () => {
  await using owner = await openOld("later");
  await using other = await pgKind.open(urlOf("lock", "later"));
  await other.query(SETUP);
  // Now its session has cached this revision.
  await other.query(SETUP_IF_OUTDATED);
  const [later, waiting] = await owner.transaction(async (_, query) => {
    await query(LATER_SETUP);
    const waiting = other.query(SETUP);
    await untilBlocked(1);
    return [await functionsOf({ ...owner, query }), waiting] as const;
  });
  await waiting;
  await lockAndRelease(other);
  assert(JSON.stringify(later).includes(`revision ${REVISION + 1} `));
  assertEquals(await functionsOf(owner), later);
});
