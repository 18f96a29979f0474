/** What a crash of PostgreSQL may undo, as the server had answered it before it was on its disk. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, DistributedLock, withLock } from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { Database } from "../../src/backends/postgres/database.ts";
import { adapterOf } from "../../src/backends/postgres/clients/detect.ts";
import {
  intercepted,
  type OpenPostgres,
  pgKind,
  pglite,
  postgresJs,
  postgresJs4,
} from "../support/postgres_clients.ts";
import {
  type PostgresOptions,
  startPostgres,
} from "../support/postgres_server.ts";
import { test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";

test("a lock that was released right before a crash is free", async () => {
  await using server = await startPostgres();
  {
    await using db = await pgKind.open(server.url);
    const on = postgres(db.client);
    await withLock(on, "k", () => {}, { ttl: 600 });
    await server.kill();
    await server.restart();
    const lock = await acquireLock(on, "k", { waitMs: 15_000 });
    assert(await lock.release());
  }
  await timersEnd();
});

/** A pool whose `afterAnswer()` calls `fn` once, after the answer to a statement that matches. */
function watched({ client }: OpenPostgres) {
  let next: { pattern: RegExp; fn: () => unknown } | undefined;
  return {
    pool: intercepted(client, async (sql, send) => {
      const answer = await send();
      if (next?.pattern.test(sql)) {
        const { fn } = next;
        next = undefined;
        await fn();
      }
      return answer;
    }),
    afterAnswer: (pattern: RegExp, fn: () => unknown) => next = { pattern, fn },
  };
}

/** A server on which only a commit that waits for the disk writes anything soon. */
function startLazy(settings: PostgresOptions["settings"]) {
  return startPostgres({ settings: { wal_writer_delay: "10s", ...settings } });
}

const STORIES: Record<string, PostgresOptions & { isBusy?: true }> = {
  "nothing follows it": {},
  "another lock is granted next": { isBusy: true },
  "transactions are serializable": {
    settings: { default_transaction_isolation: "serializable" },
  },
};

for (const [story, { settings, isBusy }] of Object.entries(STORIES)) {
  test(`a release lasts if the process missed the whole crash, and ${story}`, async () => {
    await using server = await startLazy(settings);
    {
      await using db = await pgKind.open(server.url);
      const { pool, afterAnswer } = watched(db);
      const on = postgres(pool);
      const lock = await acquireLock(on, "k", { ttl: 600 });
      afterAnswer(/\.release\(/, server.restart);
      await lock.release();
      if (isBusy) await withLock(on, "other", () => {}, { waitMs: 15_000 });
      await withLock(on, "k", () => {}, { waitMs: 15_000 });
    }
    await timersEnd();
  });
}

test("a release lasts also with synchronous_commit = off", async () => {
  await using server = await startLazy({ synchronous_commit: "off" });
  {
    await using db = await pgKind.open(server.url);
    const { pool, afterAnswer } = watched(db);
    const on = postgres(pool);
    let isWritten = false;
    afterAnswer(/emit_message/, () => isWritten = true);
    await withLock(on, "k", () => {}, { ttl: 600 });
    await until("it is written", () => isWritten);
    await server.restart();
    await withLock(on, "k", () => {}, { waitMs: 15_000 });
  }
  await timersEnd();
});

test("making a release last leaves the next hold of the same owner alone", async () => {
  await using server = await startPostgres();
  {
    await using db = await pgKind.open(server.url);
    await using other = await pgKind.open(server.url);
    const { pool, afterAnswer } = watched(db);
    const [first, next] = [pool, other.client].map((client) =>
      new DistributedLock(postgres(client), "k", "always the same", 600)
    );
    assert(await first.acquire());
    let isWritten = false;
    afterAnswer(/\.release\(/, async () => {
      assert(await next.acquire());
      afterAnswer(/emit_message/, () => isWritten = true);
    });
    assert(await first.release());
    await until("it is written", () => isWritten);
    // Behind all that was sent because of that answer.
    await withLock(postgres(pool), "other", () => {});
    assert(await next.release());
  }
  await timersEnd();
});

test("a statement that makes releases last is not repeated if a grant has made it needless", async () => {
  await using server = await startPostgres();
  {
    await using db = await pgKind.open(server.url);
    const unanswered: (() => void)[] = [];
    const on = postgres(intercepted(db.client, (sql, send) => {
      if (!sql.includes("emit_message")) return send();
      return new Promise((_, fail) =>
        unanswered.push(() => fail(Error("EOF")))
      );
    }));
    await withLock(on, "k", () => {});
    await until("it is sent", () => unanswered.length > 0);
    await acquireLock(on, "k", { ttl: 600 });
    // Until the library has given up on the answer.
    await timersEnd();
    unanswered.forEach((fail) => fail());
    assertEquals(unanswered.length, 1);
  }
  await timersEnd();
});

for (const kind of [postgresJs, postgresJs4, pglite]) {
  test(`${kind.name}: the statement that makes releases last tells which locks are held`, async () => {
    await using server = await startPostgres();
    {
      await using db = await kind.open(server.url);
      await using lock = await acquireLock(postgres(db.client), "it's \\0");
      const held = { key: lock.key, owner: lock.owner };
      const all = [{ ...held, key: "free" }, held, { ...held, owner: "other" }];
      const database = new Database(adapterOf(db.client), () => {});
      assertEquals(await database.flush(all), [held]);
    }
    await timersEnd();
  });
}
