/** Two ways to test a service without a lock server. */
import assert from "node:assert/strict";
import { Test } from "@nestjs/testing";
import {
  getLockToken,
  LockNotAcquiredError,
  useFakeLock,
} from "@dreamer/lock-nest";

import { Accounts, AppModule } from "./accounts.ts";

/** The body of a unit test, for any test runner. */
export async function refuseSecondWithdrawal() {
  const lock = useFakeLock("redis");
  const accounts = new Accounts(lock);

  await lock.lock("withdraw:ann"); // as if another request held it
  await assert.rejects(accounts.withdraw("ann", 300), LockNotAcquiredError);
}

/** Creates the whole application with a fake lock. */
export async function createTestApp() {
  const module = await Test.createTestingModule({ imports: [AppModule] })
    .overrideProvider(getLockToken("redis"))
    .useValue(useFakeLock("redis"))
    .compile();
  return module;
}
