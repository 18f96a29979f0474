/** The ways to name a resource, and a method that uses its held lock. */
import { Injectable } from "@nestjs/common";
import { HeldLock, WithLock } from "@dreamer/lock-nest";

import { record } from "./ledger.ts";

@Injectable()
export class Bank {
  @WithLock("redis", "nightly-report")
  async report() {
    await record("report");
  }

  @WithLock("redis", (from, to) => [["account", from], ["account", to]])
  async transfer(from: string, to: string) {
    await record(`${from} paid ${to}`);
  }

  @WithLock("redis", (userId) => [["withdraw", userId]], { fencing: true })
  async withdraw(userId: string, @HeldLock() lock?: HeldLock) {
    lock?.signal.throwIfAborted();
    await this.debit(userId, lock?.fencingToken);
  }

  private async debit(userId: string, fencingToken: number | undefined) {
    await record(`${userId} withdrew with token ${fencingToken}`);
  }
}
