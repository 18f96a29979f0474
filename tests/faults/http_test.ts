/**
 * `lock/http` through a lost reply and a failover. A handler runs a second time only where
 * the manual says that it can.
 */
import { assert, assertEquals } from "@std/assert";

import { inspectLock } from "@dreamer/utils/lock";
import { streamWithLock } from "@dreamer/utils/lock/http";
import { clients } from "../support/redis/clients.ts";
import { concurrently } from "../support/concurrently.ts";
import { Payment } from "../support/web/payments.ts";
import { startProxy } from "../support/network/proxy.ts";
import { startGroup } from "../support/redis/sentinel.ts";
import { startRedis } from "../support/redis/server.ts";
import { sentinelClients } from "../support/redis/sentinel_clients.ts";

/** Long enough that Sentinel doesn't mistake a busy primary for a dead one. */
const DOWN_AFTER_MS = 3_000;

const mentions = (key: string) => (words: readonly string[]) =>
  words.some((word) => word.includes(key));

concurrently(({ test }) => {
  for (const { name, open, resends } of clients) {
    test(`${name}: a handler runs once, whichever reply is lost`, async () => {
      await using server = await startRedis();
      await using proxy = await startProxy(server.port);
      await using here = await open(proxy.url);
      await using there = await open(server.url);
      // The first payment loads the scripts, and the second shows how many commands one takes.
      await new Payment().send(here.client);
      await new Payment("counted").send(here.client);
      const commands = proxy.requests.filter(mentions("counted")).length;
      assert(commands >= 4, `only ${commands} commands were seen`);
      for (let lost = 1; lost <= commands; lost++) {
        const payment = new Payment(`payment-${lost}`);
        let seen = 0;
        const dropped = proxy.dropRepliesAfter((words) =>
          mentions(`payment-${lost}`)(words) && ++seen === lost
        );
        const first = await payment.send(here.client);
        await dropped;
        const expected = payment.runs === 0 ? "503" : "200 run 1";
        assertEquals(first, expected, `reply ${lost}`);
        for (const { client } of [there, here]) {
          assertEquals(
            await payment.retry(client),
            "200 run 1",
            `reply ${lost}`,
          );
        }
        await payment.settled();
        assertEquals(payment.runs, 1, `reply ${lost}`);
      }
    });

    // If a client hides its resends, the library errs on the safe side and reports a loss.
    if (resends === "unseen") continue;
    test(`${name}: a stream ends without an error if the reply to its release is lost`, async () => {
      await using server = await startRedis();
      await using proxy = await startProxy(server.port);
      await using here = await open(proxy.url);
      await using there = await open(server.url);
      await (await streamWithLock(
        here.client,
        "warm",
        () => new Response("Hi"),
      )).text();
      const { readable, writable } = new TransformStream();
      const response = await streamWithLock(
        here.client,
        "chat",
        () => new Response(readable),
      );
      const dropped = proxy.dropRepliesAfter("chat");
      await new Blob(["Hello"]).stream().pipeTo(writable);
      assertEquals(await response.text(), "Hello");
      await dropped;
      assertEquals((await inspectLock(there.client, "chat")).held, false);
    });
  }

  for (const { name, open } of sentinelClients) {
    test(`${name}: after a failover, a handler runs again only if the replica has missed its response`, async () => {
      await using group = await startGroup(DOWN_AFTER_MS);
      await using closing = new AsyncDisposableStack();
      const [here, there] = await Promise.all(
        [1, 2].map(async () => closing.use(await open(group)).client),
      );
      const [stored, running] = [new Payment(), new Payment()];
      await stored.send(here);
      const replicatedRun = await running.start(here);
      await group.replicated();
      await group.part();
      const [missedLock, missedResponse] = [new Payment(), new Payment()];
      const unreplicatedRun = await missedLock.start(here);
      await missedResponse.send(here);
      await group.primary.kill();
      await group.promoted();

      assertEquals(await stored.retry(there), "200 run 1");
      assertEquals(await running.retry(there, ["503"]), "409");
      assertEquals(await missedResponse.retry(there), "200 run 2");
      await stored.retry(here);
      assertEquals(await replicatedRun.finish(), "200 run 1");
      assertEquals(await unreplicatedRun.finish(), "200 run 1");
      for (const payment of [running, missedLock]) {
        await payment.settled();
        assertEquals(await payment.retry(there), "200 run 1");
      }
    });
  }
});
