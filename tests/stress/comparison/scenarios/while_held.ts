/** The sequence of steps that most scenarios share. */
import { until } from "../../../support/time/until.ts";
import type { Client } from "../client.ts";
import type { Scenario, Stage } from "../scenario.ts";

/**
 * Causes `fault` while one client holds the lock and another waits for it. Afterwards, each of them
 * releases in turn. In scenarios with `hasThird`, a third client requests the lock while the second
 * holds it.
 */
export function whileHeld(
  fault: (stage: Stage, waiting: Promise<void>) => Promise<void>,
): Scenario["run"] {
  return async (stage) => {
    const { holder, waiter, clients, key, leaseMs, markFault, sleep } = stage;
    const { links } = waiter;
    const [, , third] = clients;
    await holder.acquire();
    const waiting = waiter.acquire();
    // A second request shows that the waiter's first attempt was refused. We can't see the requests
    // of Sentinel and Cluster clients, because they bypass the proxies once they know the primary.
    const countRequests = ({ links }: Client) =>
      links.flatMap(({ requests }) => requests)
        .filter((request) => request.some((word) => word.includes(key))).length;
    if (countRequests(holder) > 0) {
      await until(
        "the second client is waiting",
        () => countRequests(waiter) > links.length,
      );
    }
    await sleep(Math.max(300, leaseMs / 10));
    markFault();
    await fault(stage, waiting);
    await holder.release();
    await waiting;
    const next = third?.acquire();
    if (next !== undefined) await sleep(1_000);
    await waiter.release();
    await next;
    await third?.release();
  };
}
