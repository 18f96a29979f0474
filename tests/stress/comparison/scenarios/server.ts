/** Scenarios in which the only server fails, or one server of a quorum. */
import type { Scenario } from "../scenario.ts";
import { whileHeld } from "./while_held.ts";

const frozen: Scenario = {
  title: "The server hangs until after the lease",
  run: whileHeld(async ({ server, leaseMs, sleep }, waiting) => {
    server.freeze();
    await sleep(leaseMs * 1.5);
    server.thaw();
    await waiting;
  }),
};

const restarted: Scenario = {
  title: "The server is killed and restarted with its data",
  leaseMs: 10_000,
  isDurable: true,
  isSurvivable: true,
  run: whileHeld(async ({ server, leaseMs, sleep }) => {
    await server.restart();
    await sleep(leaseMs * 1.1);
  }),
};

const restartedEmpty: Scenario = {
  title: "The server is killed and restarted without its data",
  redisOnly: "keeps its data",
  needsFencing: true,
  run: whileHeld(async ({ server, sleep }, waiting) => {
    await server.restart();
    await waiting;
    await sleep(1_000);
  }),
};

const flushedScripts: Scenario = {
  title: "The server forgets all scripts (`SCRIPT FLUSH`)",
  redisOnly: "needs none",
  leaseMs: 10_000,
  isSurvivable: true,
  run: whileHeld(async ({ redis, leaseMs, sleep }) => {
    await redis.command("SCRIPT", "FLUSH");
    await sleep(leaseMs * 1.1);
  }),
};

const flushed: Scenario = {
  title: "All locks are deleted (`FLUSHALL`, or `DROP SCHEMA`)",
  needsFencing: true,
  run: whileHeld(async ({ server, sleep }, waiting) => {
    await server.deleteLocks();
    await waiting;
    await sleep(1_000);
  }),
};

const oneOfThreeFrozen: Scenario = {
  title: "One of three independent servers hangs before the lock is acquired",
  servers: 3,
  async run({ servers, holder, waiter, markFault, sleep }) {
    // Give the clients time to connect.
    await sleep(300);
    servers[0].freeze();
    markFault();
    await holder.acquire({ waitMs: 5_000 });
    const waiting = waiter.acquire({ waitMs: 5_000 });
    await sleep(1_000);
    await holder.release();
    await waiting;
    await waiter.release();
    servers[0].thaw();
  },
};

const oneOfThreeEmpty: Scenario = {
  title: "One of three independent servers is restarted without its data",
  leaseMs: 10_000,
  servers: 3,
  isSurvivable: true,
  run: whileHeld(async ({ servers, leaseMs, sleep }) => {
    await servers[0].restart();
    await sleep(leaseMs * 1.1);
  }),
};

export const server: readonly Scenario[] = [
  frozen,
  restarted,
  restartedEmpty,
  flushedScripts,
  flushed,
  oneOfThreeFrozen,
  oneOfThreeEmpty,
];
