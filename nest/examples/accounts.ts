/** Registers a lock, and uses it through the decorator and by hand. */
import process from "node:process";
import { record } from "./ledger.ts";

import { Injectable, Module } from "@nestjs/common";
import {
  type DistributedLock,
  DistributedLockModule,
  InjectLock,
  redisMutexLockAdapter,
  WithLock,
} from "@dreamer/lock-nest";

@Injectable()
export class Accounts {
  private readonly lock: DistributedLock;

  constructor(@InjectLock("redis") lock: DistributedLock) {
    this.lock = lock;
  }

  // One withdrawal at a time for each user. A second one is refused.
  @WithLock("redis", (userId) => [["withdraw", userId]])
  async withdraw(userId: string, amount: number) {
    await record(`${userId} withdrew ${amount}`);
  }

  // The same lock by hand.
  async close(userId: string) {
    await this.lock.withLock(`withdraw:${userId}`, async (signal) => {
      await record(`${userId} left`, signal);
    });
  }
}

@Module({
  imports: [
    DistributedLockModule.register({
      name: "redis",
      config: { client: process.env.REDIS_URL!, lockPrefix: "lock" },
      adapter: redisMutexLockAdapter,
    }),
  ],
  providers: [Accounts],
})
export class AppModule {}
