/** Scenarios in which a replica takes over, after a crash or in a planned failover. */
import type { Client } from "../client.ts";
import type { Scenario, Stage } from "../scenario.ts";
import type { Replica } from "../../servers/server.ts";
import { whileHeld } from "./while_held.ts";

const killed: Scenario = {
  title:
    "The primary is killed, and its replica, which has the lock, takes over",
  leaseMs: 10_000,
  isSurvivable: true,
  async run(stage) {
    await using replica = await stage.server.startReplica();
    await whileHeld(async ({ leaseMs, sleep }) => {
      await replica.caughtUp();
      await takeOver(stage, replica);
      await sleep(leaseMs * 1.1);
    })(stage);
  },
};

const killedBehind: Scenario = {
  title: "The primary is killed, and its replica takes over without the lock",
  needsFencing: true,
  async run(stage) {
    await using replica = await stage.server.startReplica(true);
    await whileHeld(async ({ sleep }, waiting) => {
      await takeOver(stage, replica);
      await waiting;
      await sleep(1_000);
    })(stage);
  },
};

const openConnections: Scenario = {
  title:
    "A planned failover: the connections of the client that waits stay open " +
    "at the old primary, which is a replica then",
  redisOnly: "closes them",
  leaseMs: 10_000,
  isSurvivable: true,
  hasThird: true,
  async run(stage) {
    const { server, holder, waiter, third } = stage;
    await using replica = await server.startReplica();
    await whileHeld(async ({ sleep }) => {
      await replica.takeOver();
      moveTo(stage, replica.port);
      cut(holder, third);
      await sleep(1_000);
      // Break the waiter's connections only after the holder has released.
      void sleep(1_000).then(() => cut(waiter));
    })(stage);
  },
};

const releasedMeanwhile: Scenario = {
  title: "The holder releases during a planned failover (`FAILOVER`)",
  leaseMs: 10_000,
  async run(stage) {
    const { server, holder, waiter, markFault, sleep } = stage;
    await using replica = await server.startReplica();
    await holder.acquire();
    const waiting = waiter.acquire();
    await sleep(300);
    replica.freeze();
    const done = replica.takeOver();
    markFault();
    const released = holder.release();
    await sleep(500);
    replica.thaw();
    await done;
    moveTo(stage, replica.port);
    cut(holder, waiter);
    await released;
    await waiting;
    await waiter.release();
  },
};

/** The common part of the scenarios in which clients discover the new primary themselves. */
const followed: Omit<Scenario, "title"> = {
  leaseMs: 10_000,
  isSurvivable: true,
  hasThird: true,
  run: whileHeld(async ({ failOver, leaseMs, sleep }) => {
    await failOver();
    await sleep(leaseMs * 1.1);
  }),
};

export const failover: readonly Scenario[] = [
  killed,
  killedBehind,
  openConnections,
  releasedMeanwhile,
  {
    title: "A planned failover by Sentinel",
    redisOnly: "has none",
    topology: "sentinel",
    ...followed,
  },
  {
    title: "A planned failover in a Cluster",
    redisOnly: "has none",
    topology: "cluster",
    ...followed,
  },
];

/** Kills the primary, promotes the replica, and makes the clients reconnect to it. */
async function takeOver(stage: Stage, replica: Replica): Promise<void> {
  await stage.server.kill();
  await replica.promote();
  moveTo(stage, replica.port);
  cut(stage.holder, stage.waiter);
}

/** Routes all new connections to the server at `port`. */
function moveTo({ clients }: Stage, port: number): void {
  for (const { links } of clients) links.forEach((link) => link.moveTo(port));
}

/** Breaks all connections of these clients. */
function cut(...clients: Client[]): void {
  for (const { links } of clients) links.forEach((link) => link.cut());
}
