/** `runIdempotent()` starts no work during an outage, and stores work that finishes during one. */
import { assertEquals, assertInstanceOf, assertRejects } from "@std/assert";

import { LockBackendError, type LockTarget } from "@dreamer/utils/lock";
import {
  IdempotencyError,
  runIdempotent,
} from "@dreamer/utils/lock/idempotency";
import { memory } from "@dreamer/utils/lock/memory";
import { useStores } from "../contracts/stores.ts";
import { startProxy } from "../support/network/proxy.ts";
import { test } from "../support/test.ts";

/** Starts an outage during one payment, and tries another before the outage ends. */
async function payThroughOutage(
  on: LockTarget,
  setDown: (isDown: boolean) => void,
) {
  const payments: string[] = [];
  const errors: unknown[] = [];
  const caller = crypto.randomUUID();
  const pay = (key: string, waitMs?: number) =>
    runIdempotent(on, () => {
      if (payments.push(key) === 1) setDown(true);
      return `payment ${payments.length}`;
    }, {
      caller,
      key,
      waitMs,
      ttl: 120,
      onError: (error) => errors.push(error),
    });

  assertEquals(await pay("running"), "payment 1");
  const { status } = await assertRejects(() => pay("new", 0), IdempotencyError);
  assertEquals([status, payments], [503, ["running"]]);
  assertInstanceOf(errors[0], LockBackendError);
  setDown(false);
  assertEquals([await pay("running"), await pay("new")], [
    "payment 1",
    "payment 2",
  ]);
}

const TITLE =
  "an outage gives new work 503, and finished work is stored afterwards";

test(`memory: ${TITLE}`, async () => {
  const on = memory();
  const { read, write } = on.results!;
  const fail = () => Promise.reject(new LockBackendError("k", "No reply"));
  await payThroughOutage(on, (isDown) => {
    Object.assign(
      on.results!,
      isDown ? { read: fail, write: fail } : { read, write },
    );
  });
});

for (const store of useStores()) {
  test(`${store.name}: ${TITLE}`, async () => {
    const url = new URL(store.url);
    await using proxy = await startProxy(Number(url.port));
    url.port = String(proxy.port);
    await using client = await store.connect(url.href);
    await payThroughOutage(client.on, (isDown) => {
      proxy.refuse(isDown);
      if (isDown) proxy.cut();
    });
  }, { allowTimers: "the client may still be reconnecting" });
}
