/** Scenarios in which a client's process or clock fails. */
import type { Scenario } from "../scenario.ts";
import { whileHeld } from "./while_held.ts";

const suspended: Scenario = {
  title: "The holder's process is suspended until after its lease",
  run: whileHeld(async ({ holder, sleep }, waiting) => {
    holder.suspend();
    await waiting;
    await sleep(300);
    holder.resume();
    await sleep(1_000);
  }),
};

const blocked: Scenario = {
  title: "The holder's event loop is blocked until after its lease",
  run: whileHeld(async ({ holder, leaseMs, sleep }, waiting) => {
    holder.block(leaseMs + 1_500);
    await waiting;
    await sleep(leaseMs);
  }),
};

const killedHolder: Scenario = {
  title: "The holder's process is killed",
  run: whileHeld(({ holder }) => holder.kill()),
};

const killedWaiter: Scenario = {
  title: "The first process in the queue is killed, then the holder releases",
  hasThird: true,
  async run({ holder, waiter, third, markFault, sleep }) {
    await holder.acquire();
    void third.acquire();
    await sleep(300);
    const waiting = waiter.acquire();
    await sleep(300);
    await third.kill();
    markFault();
    await holder.release();
    await waiting;
    await waiter.release();
  },
};

const HOUR_MS = 3_600_000;

const clockForward: Scenario = {
  title: "The holder's wall clock is set forward by an hour",
  leaseMs: 10_000,
  isSurvivable: true,
  run: whileHeld(async ({ holder, leaseMs, sleep }) => {
    holder.setClock(HOUR_MS);
    await sleep(leaseMs * 1.1);
  }),
};

const clockBack: Scenario = {
  title:
    "The holder's wall clock is set back by an hour, then its connection " +
    "is half open until after its lease",
  run: whileHeld(async ({ holder, sleep }, waiting) => {
    holder.setClock(-HOUR_MS);
    holder.links[0].hold(true);
    await waiting;
    await sleep(1_000);
    holder.links[0].hold(false);
  }),
};

const cancelledWait: Scenario = {
  title: "A wait is cancelled while the grant is on its way",
  hasThird: true,
  needsCancel: true,
  async run({ holder, waiter, third, markFault, sleep }) {
    await holder.acquire();
    const cancelled = third.acquire();
    await sleep(300);
    third.links[0].delayReplies(500);
    await holder.release();
    await sleep(100);
    third.cancel();
    markFault();
    await waiter.acquire();
    await waiter.release();
    await cancelled;
  },
};

const staleWriter: Scenario = {
  title:
    "The holder is suspended between its check and its write, until after " +
    "its lease",
  needsFencing: true,
  async run({ holder, waiter, markFault, sleep }) {
    await holder.acquire({ isUnchecked: true });
    const waiting = waiter.acquire();
    await sleep(300);
    markFault();
    holder.suspend();
    await waiting;
    await sleep(300);
    holder.resume();
    await sleep(300);
    await holder.release();
    await waiter.release();
  },
};

export const process: readonly Scenario[] = [
  suspended,
  blocked,
  killedHolder,
  killedWaiter,
  cancelledWait,
  clockForward,
  clockBack,
  staleWriter,
];
