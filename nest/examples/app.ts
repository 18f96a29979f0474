/** An application with a locked method, a scheduled job and the exception filter. */
import process from "node:process";
import { record } from "./ledger.ts";

import { Injectable, Module } from "@nestjs/common";
import { APP_FILTER } from "@nestjs/core";
import {
  DistributedLockModule,
  LockNotAcquiredFilter,
  OncePerTick,
  redisMutexLockAdapter,
  WithLock,
} from "@dreamer/lock-nest";
import { Cron, ScheduleModule } from "@nestjs/schedule";

@Injectable()
export class Accounts {
  // One withdrawal at a time for each user. A second one is refused.
  @WithLock("redis", (userId) => [["withdraw", userId]])
  async withdraw(userId: string, amount: number) {
    await record(`${userId} withdrew ${amount}`);
  }

  // Runs every night, on only one instance of the application.
  @OncePerTick("redis", Cron("0 3 * * *", { name: "statements" }))
  async writeStatements() {
    await record("statements");
  }
}

@Module({
  imports: [
    ScheduleModule.forRoot(),
    DistributedLockModule.register({
      name: "redis",
      config: { client: process.env.REDIS_URL!, lockPrefix: "lock" },
      adapter: redisMutexLockAdapter,
    }),
  ],
  providers: [
    Accounts,
    // Responds with 423 and Retry-After when a lock is taken.
    { provide: APP_FILTER, useClass: LockNotAcquiredFilter },
  ],
})
export class AppModule {}
