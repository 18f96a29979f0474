/** A grant counts only once a synchronous standby has it, and callers wait for a promotion. */
import { assertEquals, assertRejects, assertThrows } from "@std/assert";
import connect3 from "postgres";
import oldConnect from "postgres347";
import connect from "postgres4";

import {
  acquireLock,
  lead,
  LockBackendError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { untilNotifiable } from "../../../support/notifiable.ts";
import { pgKind } from "../../../support/postgres/clients.ts";
import { startPostgres } from "../../../support/postgres/server.ts";
import { startProxy } from "../../../support/network/proxy.ts";
import { test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

/** A primary that can lose its standby, after which its commits wait. */
async function startPrimary() {
  const server = await startPostgres();
  const admin = await pgKind.open(server.url.replace("lock@", "postgres@"));
  const waitFor = async (names: string) => {
    await admin.query(
      `ALTER SYSTEM SET synchronous_standby_names = '${names}'`,
    );
    await admin.query("SELECT pg_reload_conf()");
  };
  /** The sessions whose call of the function `name` waits for the standby. */
  const waiting = (name: string) =>
    admin.query(`SELECT pid FROM pg_stat_activity
      WHERE wait_event = 'SyncRep' AND query LIKE '%${name}(%'`);
  const cancel = (pid: unknown) =>
    admin.query(`SELECT pg_cancel_backend(${pid})`);
  return {
    url: server.url,
    port: server.port,
    waiting,
    cancel,
    async loseStandby() {
      await waitFor("nobody");
      await until("a commit waits for it", async () => {
        let isDone = false;
        const writing = admin.query(
          "SELECT pg_logical_emit_message(true, '', '')",
        )
          .then(() => isDone = true);
        const find = async () => (await waiting("emit_message"))[0]?.pid;
        await until("it is done or waits", async () => isDone || await find());
        const pid = await find();
        if (pid !== undefined) await cancel(pid);
        await writing;
        return pid !== undefined;
      });
    },
    goOnAlone: () => waitFor(""),
    async [Symbol.asyncDispose]() {
      await server.kill();
      await admin.close();
      await server.stop();
    },
  };
}

test("a waiter doesn't accept a notification before the standby has its grant", async () => {
  await using primary = await startPrimary();
  {
    await using here = await pgKind.open(primary.url);
    await using there = await pgKind.open(primary.url);
    const holder = await acquireLock(postgres(there.client), "k", { ttl: 600 });
    let hasStarted = false;
    const options = { ttl: 600, waitMs: 60_000 };
    const call = withLock(postgres(here.client), "k", () => {
      hasStarted = true;
    }, options);
    await untilNotifiable({ on: postgres(there.client) }, "k");
    await primary.loseStandby();
    const releasing = holder.release();
    const waits = async (name: string) => (await primary.waiting(name))[0]?.pid;
    await until("the release waits", () => waits("release"));
    // A fast shutdown ends the wait in the same way.
    await primary.cancel(await waits("release"));
    await releasing;
    await until(
      "the waiter acts",
      async () => hasStarted || await waits("enqueue"),
    );
    const hadStarted = hasStarted;
    await primary.goOnAlone();
    await call;
    assertEquals([hadStarted, hasStarted], [false, true]);
  }
  await timersEnd();
});

test("once() keeps waiting while the standby is away for longer than a request may take", async () => {
  await using primary = await startPrimary();
  {
    await using here = await pgKind.open(primary.url);
    await using observer = await pgKind.open(primary.url);
    const on = postgres(here.client);
    await acquireLock(on, "installs the schema");
    await primary.loseStandby();
    const call = once(on, "k", () => "done", { keep: 0, ttl: 600 }).catch(
      String,
    );
    const withdrawals = `SELECT FROM pg_stat_activity
      WHERE pid <> pg_backend_pid() AND query LIKE '%.withdraw(%'`;
    await until(
      "its attempt has timed out",
      async () => (await observer.query(withdrawals)).length > 0,
    );
    await primary.goOnAlone();
    assertEquals(await call, "done");
    await releaseAll(on, { force: true });
  }
  await timersEnd();
});

test("a grant does not count if query_timeout of postgres.js has ended its wait", async () => {
  await using primary = await startPrimary();
  const sql = connect(primary.url, { query_timeout: 1, onnotice() {} });
  try {
    await using other = await pgKind.open(primary.url);
    await acquireLock(postgres(other.client), "installs the schema");
    await primary.loseStandby();
    const outcome = await acquireLock(postgres(sql), "k")
      .then(() => "granted", (error) => error.message);
    await primary.goOnAlone();
    assertEquals(
      outcome,
      'Cannot acquire "k": the server did not reply (QUERY_TIMEOUT)',
    );
    // The grant was committed on the primary, so the library withdraws it.
    await withLock(postgres(other.client), "k", () => {}, { waitMs: 20_000 });
  } finally {
    await sql.end({ timeout: 1 });
  }
  await timersEnd();
});

test("with query_timeout, postgres.js gets no statement to pipeline behind one that it may cancel", async () => {
  await using primary = await startPrimary();
  await using wire = await startProxy(primary.port);
  const url = primary.url.replace(`:${primary.port}`, `:${wire.port}`);
  const sql = connect(url, { query_timeout: 600, max: 1, onnotice() {} });
  const sent = () => wire.seen.split(" dreamer_lock.acquire(").length - 1;
  const waits = async () => (await primary.waiting("acquire")).length > 0;
  try {
    const on = postgres(sql);
    await acquireLock(on, "installs the schema");
    await primary.loseStandby();
    const first = acquireLock(on, "first");
    await until("it waits for the standby", waits);
    const before = sent();
    const second = acquireLock(on, "second");
    // These round trips on another connection give the client time to send the statement.
    for (let i = 0; i < 10; i++) await waits();
    const behind = sent() - before;
    await primary.goOnAlone();
    await Promise.all([first, second]);
    const inAll = sent() - before;
    await releaseAll(on, { force: true });
    assertEquals([behind, inAll], [0, 1]);
  } finally {
    await sql.end({ timeout: 1 });
  }
  await timersEnd();
});

test("a refusal of several keys does not wait for the standby", async () => {
  await using primary = await startPrimary();
  {
    await using db = await pgKind.open(primary.url);
    const on = postgres(db.client);
    await acquireLock(on, "b", { ttl: 600 });
    await primary.loseStandby();
    const outcome = await acquireLock(on, ["a", "b"], { throwOnFail: false })
      .catch((error) => error.message);
    await primary.goOnAlone();
    assertEquals(outcome, null);
  }
  await timersEnd();
});

test("postgres.js before 3.4.8 is refused, because it replies before the commit", () => {
  assertThrows(
    () => postgres(oldConnect("postgres://lock@127.0.0.1:1/lock")),
    TypeError,
    "before 3.4.8 reports success before the commit",
  );
});

/** postgres.js 3 mistakes a standby for a "read-write" server. */
const TARGETS = [
  [3, connect3 as unknown as typeof connect, "primary"],
  [4, connect, "primary"],
  [4, connect, "read-write"],
] as const;

for (const [version, open, wanted] of TARGETS) {
  test(`postgres.js ${version} that wants "${wanted}" waits for the promotion`, async () => {
    await using primary = await startPostgres();
    await using standby = await startPostgres({ standbyOf: primary });
    await using admin = await pgKind.open(
      standby.url.replace("lock@", "postgres@"),
    );
    const url = `${standby.url}?target_session_attrs=${wanted}`;
    const sql = open(url, { onnotice() {}, backoff: () => 0.02 } as never);
    try {
      const on = postgres(sql as never);
      const options = { waitMs: 60_000 };
      const calls = Promise.all([
        withLock(on, "one", () => 1, options),
        withLock(on, ["a", "b"], () => 2, options),
        once(on, "result", () => 3, { keep: 0, ...options }),
        lead(on, "leader", () => 4),
      ]);
      calls.catch(() => {});
      await assertRejects(
        () => acquireLock(on, "k"),
        LockBackendError,
        "doesn't match target_session_attrs",
      );
      await admin.query("SELECT pg_promote()");
      assertEquals(await calls, [1, 2, 3, 4]);
      await releaseAll(on, { force: true });
    } finally {
      await sql.end({ timeout: 1 });
    }
    await admin.close();
    await timersEnd();
  });
}
