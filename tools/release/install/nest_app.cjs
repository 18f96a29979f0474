/**
 * The Jest test of a NestJS application. try_install.ts generates `./manual` from the example in
 * docs/nestjs.md.
 */
const { Test } = require("@nestjs/testing");
const {
  DistributedLockModule,
  getLockToken,
  LockNotAcquiredError,
  redisMutexLockAdapter,
} = require("@dreamer/lock-nest");

const { Accounts } = require("./manual");

test("a method is refused its lock while another has it", async () => {
  const app = await Test.createTestingModule({
    imports: [
      DistributedLockModule.register({
        name: "redis",
        config: { client: process.env.REDIS_URL },
        adapter: redisMutexLockAdapter,
      }),
    ],
    providers: [Accounts],
  }).compile();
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
