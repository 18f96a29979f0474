/** Scenarios in which the network between a client and the server fails. */
import { until } from "../../../support/time/until.ts";
import type { Scenario } from "../scenario.ts";
import { whileHeld } from "./while_held.ts";

const lostReply: Scenario = {
  title: "The connection breaks after the server has granted the lock, and " +
    "before the client is told",
  async run({ holder, waiter, key, markFault, sleep }) {
    const lost = holder.links[0].dropRepliesAfter((request) =>
      request.some((word) => word.includes(key))
    );
    const acquired = holder.acquire();
    await lost;
    markFault();
    await acquired;
    const waiting = waiter.acquire();
    await sleep(300);
    await holder.release();
    await waiting;
    await waiter.release();
  },
};

const lateGrant: Scenario = {
  title: "The reply that grants the lock arrives after the lease",
  async run({ holder, waiter, leaseMs, markFault, sleep }) {
    const [link] = holder.links;
    // Give the client time to connect.
    await sleep(300);
    link.delayReplies(leaseMs + 500);
    markFault();
    const acquired = holder.acquire();
    await sleep(300);
    const waiting = waiter.acquire();
    await sleep(leaseMs);
    link.delayReplies(0);
    await waiting;
    await sleep(1_000);
    await waiter.release();
    await acquired;
    await holder.release();
  },
};

const halfOpen: Scenario = {
  title: "The holder's connection is half open until after its lease",
  run: whileHeld(async ({ holder, sleep }, waiting) => {
    holder.links[0].hold(true);
    await waiting;
    await sleep(1_000);
    holder.links[0].hold(false);
  }),
};

const cut: Scenario = {
  title: "All connections break, and for a second no new one succeeds",
  leaseMs: 10_000,
  isSurvivable: true,
  run: whileHeld(async ({ holder, waiter, sleep }) => {
    const links = [...holder.links, ...waiter.links];
    for (const link of links) {
      link.refuse(true);
      link.cut();
    }
    await sleep(1_000);
    for (const link of links) link.refuse(false);
    await sleep(1_000);
  }),
};

const failedRenewals: Scenario = {
  title: "The server refuses two renewals in a row",
  leaseMs: 10_000,
  isSurvivable: true,
  async run({ server, holder, waiter, key, leaseMs, markFault, sleep }) {
    const heldAt = performance.now();
    await holder.acquire();
    const sent = () =>
      holder.links[0].requests.filter((request) =>
        request.some((word) => word.includes(key))
      ).length;
    const before = sent();
    markFault();
    await server.refuseWrites(true);
    await until(
      "two renewals have been refused, or the lease is almost over",
      () => sent() >= before + 2 || performance.now() > heldAt + leaseMs * 0.95,
    );
    await server.refuseWrites(false);
    const waiting = waiter.acquire();
    await sleep(heldAt + leaseMs * 1.2 - performance.now());
    await holder.release();
    await waiting;
    await waiter.release();
  },
};

const lateRelease: Scenario = {
  title: "The release reaches the server after the lease, when the next " +
    "client has the lock",
  hasThird: true,
  async run({ holder, waiter, third, markFault, sleep }) {
    await holder.acquire();
    const waiting = waiter.acquire();
    await sleep(300);
    markFault();
    holder.links[0].hold(true);
    const released = holder.release();
    await waiting;
    const thirdWaiting = third.acquire();
    await sleep(300);
    holder.links[0].hold(false);
    await sleep(1_000);
    await waiter.release();
    await thirdWaiting;
    await third.release();
    await released;
  },
};

export const connection: readonly Scenario[] = [
  lostReply,
  lateGrant,
  halfOpen,
  cut,
  failedRenewals,
  lateRelease,
];
