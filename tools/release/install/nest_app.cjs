/**
 * The Jest test of a NestJS application. try_install.ts generates `./manual` from the example in
 * docs/nestjs.md.
 */
const { Test } = require("@nestjs/testing");
const {
  connectTo,
  DistributedLockModule,
  getLockToken,
  LockBackendError,
  LockLostError,
  LockNotAcquiredError,
  memory,
  redisMutexLockAdapter,
} = require("@dreamer/lock-nest");
const { withLock } = require("@dreamer/utils/lock");

const { Accounts } = require("./manual");

function start(config) {
  return Test.createTestingModule({
    imports: [
      DistributedLockModule.register({
        name: "redis",
        config,
        adapter: redisMutexLockAdapter,
      }),
    ],
    providers: [Accounts],
  }).compile();
}

test("a method is refused its lock while another has it", async () => {
  const app = await start({ client: process.env.REDIS_URL });
  const accounts = app.get(Accounts);
  const { unlock } = await app.get(getLockToken("redis")).lock("withdraw:me");
  await expect(accounts.withdraw("me", 1)).rejects.toThrow(
    LockNotAcquiredError,
  );
  await unlock();
  await accounts.withdraw("me", 1);
  await accounts.close("me");
  await app.close();
});

test("a test can start an outage, and make a holder lose its lock", async () => {
  const client = connectTo(memory());
  const app = await start({ client, retryOptions: { retries: 0 } });
  const accounts = app.get(Accounts);
  client.goOffline();
  await expect(accounts.withdraw("me", 1)).rejects.toThrow(LockBackendError);
  client.goOnline();
  await accounts.withdraw("me", 1);
  await expect(
    withLock(client, "lock:report", () => client.loseLock("lock:report")),
  ).rejects.toThrow(LockLostError);
  await app.close();
});
