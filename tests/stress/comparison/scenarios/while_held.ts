/** The course of most scenarios. */
import { until } from "../../../support/until.ts";
import type { Client } from "../client.ts";
import type { Scenario, Stage } from "../scenario.ts";

/**
 * One client holds the lock and another waits for it when the fault happens.
 * Afterwards the first releases it, and then the other. In scenarios with `hasThird`,
 * a third one asks for it in between.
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
    // Its second request follows the answer to the first. Clients that asked their links
    // for another address can't be seen.
    const countRequests = ({ links }: Client) =>
      links.flatMap(({ requests }) => requests)
        .filter((request) => request.some((word) => word.includes(key))).length;
    if (countRequests(holder) > 0) {
      await until("it waits", () => countRequests(waiter) > links.length);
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
