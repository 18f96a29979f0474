/** `lead()` through an outage that outlasts a real lease. */

import { lead } from "@dreamer/utils/lock";
import { aborted } from "../../support/aborted.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { startRedis } from "../../support/redis/server.ts";
import { after, test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { steadyTime } from "../../support/time/steady_time.ts";

after(timersEnd);

test(
  "lead() leads again after an outage that is longer than the lease",
  async () => {
    const [{ open }] = runtimeClients;
    await using own = await startRedis();
    await using it = await open(own.url);
    await using _ = steadyTime([own]);
    const end = new AbortController();
    let terms = 0;
    const led = lead(it.client, "k", async ({ signal }) => {
      terms++;
      await aborted(signal);
      signal.throwIfAborted();
    }, { ttl: 1, signal: end.signal });
    await until("the first term has started", () => terms > 0);
    await own.kill();
    await new Promise((done) => setTimeout(done, 3_000));
    // A busy machine may have cost the leader a term before the outage.
    const before = terms;
    await own.restart();
    await until("another term has started", () => terms > before);
    end.abort();
    await led;
  },
  { allowTimers: "a waiter stays subscribed for a second" },
);
