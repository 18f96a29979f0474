/** Idempotent work and streams run on a Cluster, whatever a key contains, and while its slot moves. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import { listLocks, LockNotAcquiredError } from "@dreamer/utils/lock";
import { streamWithLock } from "@dreamer/utils/lock/http";
import {
  forgetIdempotent,
  inspectIdempotent,
  runIdempotent,
} from "@dreamer/utils/lock/idempotency";
import { clusterClients } from "../../../support/redis/cluster_clients.ts";
import { neverCalled } from "../../../support/errors.ts";
import { Payment } from "../../../support/web/payments.ts";
import { startCluster } from "../../../support/redis/cluster.ts";
import { test } from "../../../support/test.ts";

for (const { name, open } of clusterClients) {
  test(`${name}: concurrent requests run their handler once, and streams hold their lock`, async () => {
    await using cluster = await startCluster();
    await using here = await open(cluster.urls);
    await using there = await open(cluster.urls);
    // A client chooses these keys, so braces must not act as a hash tag.
    for (const key of ["a", "b", "c", "{a}", "{}", "}{", "a b:*"]) {
      const payment = new Payment(key);
      const replies = [here, there, here, there].map(({ client }) =>
        payment.retry(client)
      );
      assertEquals(await Promise.all(replies), replies.map(() => "200 run 1"));
      assertEquals(payment.runs, 1);
    }

    const keys = ["chat:a", "chat:b"];
    const { readable, writable } = new TransformStream();
    const response = await streamWithLock(
      here.client,
      keys,
      () => new Response(readable),
    );
    await assertRejects(
      () => streamWithLock(there.client, keys[1], neverCalled),
      LockNotAcquiredError,
    );
    await writable.close();
    await response.text();
    const next = await streamWithLock(
      there.client,
      keys,
      () => new Response("Hi"),
    );
    assertEquals(await next.text(), "Hi");
  });

  test(`${name}: two operators who each forget and repeat a payout pay it once`, async () => {
    await using cluster = await startCluster();
    await using here = await open(cluster.urls);
    await using there = await open(cluster.urls);
    for (const key of ["a", "b", "c", "{a}", "}{"]) {
      const payout = { caller: "queue:payouts", key };
      await runIdempotent(here.client, () => "declined", payout);
      const info = await inspectIdempotent(there.client, payout);
      assert(info.state === "done", info.state);
      let payments = 0;
      const replies = await Promise.all(
        [here, there].map(async ({ client }) => {
          const reply = await forgetIdempotent(client, {
            ...payout,
            resultId: info.resultId,
          });
          await runIdempotent(client, () => ++payments, payout);
          return reply;
        }),
      );
      assertEquals([replies.sort(), payments], [[false, true], 1]);
    }
  });

  test(`${name}: a handler runs once although its slot moves to another master`, async () => {
    await using cluster = await startCluster();
    await using here = await open(cluster.urls);
    await using there = await open(cluster.urls);
    const payment = new Payment();
    const { finish } = await payment.start(here.client);
    const keys: string[] = [];
    for await (const { key } of listLocks(there.client, "*")) keys.push(key);
    const move = await cluster.move(keys[0]);
    await move.keys(keys[0]);
    const finishing = finish();
    const retrying = payment.retry(there.client);
    await move.finish();
    assertEquals([await finishing, await retrying], ["200 run 1", "200 run 1"]);
    await payment.settled();
    assertEquals(payment.runs, 1);
  });
}
