/** While a database of Upstash exceeds its plan, the service refuses every command. */
import { assertEquals, assertRejects, assertStringIncludes } from "@std/assert";

import {
  acquireLock,
  inspectLock,
  lead,
  LockBackendError,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { startRedis } from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const REFUSAL = "ERR Your database has been temporarily rate-limited";

test("a standby keeps waiting while the plan is exceeded", async () => {
  await using server = await startRedis();
  let refusalsLeft = 0;
  const direct = (args: string[]) => server.command(...args);
  const hosted = (args: string[]) => {
    if (refusalsLeft === 0) return direct(args);
    refusalsLeft--;
    return Promise.reject(new Error(REFUSAL));
  };
  const leader = await acquireLock(direct, "lock:leader", { ttl: 60 });
  const leading = lead(hosted, "lock:leader", () => "led");
  await until(
    "the standby waits",
    async () => (await inspectLock(direct, "lock:leader")).waiting === 1,
  );
  refusalsLeft = 4;
  await Promise.race([leading, until("it is refused", () => !refusalsLeft)]);
  await leader.release();
  assertEquals(await leading, "led");
}, { allowTimers: "the clean-up of a failed wait is retried" });

test("a new candidate reports that the plan is exceeded", async () => {
  const hosted = (_: string[]) => Promise.reject(new Error(REFUSAL));
  await assertRejects(
    () => lead(hosted, "lock:leader", () => {}),
    LockBackendError,
    "the server's request limit is exceeded",
  );
}, { allowTimers: "the clean-up of a failed attempt is retried" });

test("checkSetup() reports an exceeded plan after one request", async () => {
  let requestCount = 0;
  const hosted = (_: string[]) => {
    requestCount++;
    return Promise.reject(new Error(REFUSAL));
  };
  const report = JSON.stringify(await checkSetup(hosted));
  assertStringIncludes(report, "the server's request limit is exceeded");
  assertEquals(requestCount, 1);
});
