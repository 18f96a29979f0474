/** An application can keep its locks in PostgreSQL. */
import { assertEquals, assertRejects, assertThrows } from "@std/assert";
import { Injectable, Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { Cron, ScheduleModule, SchedulerRegistry } from "@nestjs/schedule";

import { inspectLock, type LockTarget } from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { pgKind } from "../../tests/support/postgres/clients.ts";
import { startPostgres } from "../../tests/support/postgres/server.ts";
import { test } from "../../tests/support/test.ts";
import {
  DistributedLockModule,
  LockNotAcquiredError,
  OncePerTick,
  redisMutexLockAdapter,
  WithLock,
} from "../mod.ts";
import { decorate } from "./decorate.ts";

const register = (client: object | string) =>
  DistributedLockModule.register({
    name: "db",
    config: { client, lockPrefix: "app" },
    adapter: redisMutexLockAdapter,
  });

test("WithLock() and OncePerTick() work on postgres(pool)", async () => {
  await using server = await startPostgres();
  await using pool = await pgKind.open(server.url);
  const on = postgres(pool.client);
  let runs = 0;
  class Accounts {
    async withdraw(userId: string): Promise<void> {
      const { held, label } = await inspectLock(on, `app:lock-${userId}`);
      assertEquals([held, label?.includes(" pid ")], [true, true]);
      await assertRejects(() => this.withdraw(userId), LockNotAcquiredError);
    }
    nightly(): Promise<void> {
      runs++;
      return Promise.resolve();
    }
  }
  Injectable()(Accounts);
  decorate(Accounts, "withdraw", WithLock("db", (userId) => [[userId]]));
  const tomorrow = new Date(Date.now() + 86_400_000);
  const cron = Cron(tomorrow, { name: "nightly", waitForCompletion: true });
  decorate(Accounts, "nightly", OncePerTick("db", cron));
  class AppModule {}
  Module({
    imports: [ScheduleModule.forRoot(), register(on)],
    providers: [Accounts],
  })(AppModule);
  const start = () =>
    NestFactory.createApplicationContext(AppModule, { logger: false });
  const apps = [await start(), await start()];
  try {
    await apps[0].get(Accounts).withdraw("ann");
    await Promise.all(apps.map(async (app) => {
      await app.init();
      await app.get(SchedulerRegistry).getCronJob("nightly").fireOnTick();
    }));
    assertEquals(runs, 1);
  } finally {
    await Promise.all(apps.map((app) => app.close()));
  }
});

test("a bare PostgreSQL client is refused, with advice to wrap it in postgres()", async () => {
  const pool = { query() {}, connect() {}, totalCount: 0 };
  const sql = Object.assign(() => {}, { unsafe() {}, begin() {} });
  const advice = "wrap a PostgreSQL client in postgres(client)";
  for (const client of [pool, sql, "postgres://ann:hunter2@localhost/app"]) {
    const make = () => redisMutexLockAdapter({ client });
    const { message } = assertThrows(make, TypeError, advice);
    assertEquals(message.includes("hunter2"), false);
    const on = client as unknown as LockTarget;
    await assertRejects(() => inspectLock(on, "k"), TypeError, advice);
  }
});
