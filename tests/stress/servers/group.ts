/** Starts a Redis primary and its replica, under Sentinel or as a Cluster, and fails them over. */
import { meet, slotRange, startNode } from "../../support/redis/cluster.ts";
import { GROUP, startGroup } from "../../support/redis/sentinel.ts";
import type { RedisServer } from "../../support/redis/server.ts";
import { until } from "../../support/time/until.ts";
import type { GroupKind } from "./clients.ts";

/** A primary and its replica. */
export interface Group extends AsyncDisposable {
  /** The server from which clients learn the primary's address. */
  readonly entry: RedisServer;
  /** Promotes the replica in a planned failover, which loses no data. */
  failOver(): Promise<void>;
}

/** The function that starts each kind of group. */
export const groups: Readonly<Record<GroupKind, () => Promise<Group>>> = {
  async sentinel() {
    const group = await startGroup();
    const { sentinel } = group;
    return {
      entry: sentinel,
      async failOver() {
        await group.replicated();
        await sentinel.command("SENTINEL", "FAILOVER", GROUP);
        await group.promoted();
      },
      [Symbol.asyncDispose]: () => group[Symbol.asyncDispose](),
    };
  },
  async cluster() {
    const servers = await Promise.all([startNode(), startNode()]);
    const [primary, replica] = servers;
    const stop = async () => {
      await Promise.all(servers.map((server) => server.stop()));
    };
    try {
      await makeCluster(primary, replica);
    } catch (error) {
      await stop();
      throw error;
    }
    return {
      entry: primary,
      async failOver() {
        await replica.command("CLUSTER", "FAILOVER");
        await becomesPrimary(replica);
      },
      [Symbol.asyncDispose]: stop,
    };
  },
};

/** Makes `replica` replicate `primary`, and resolves when it has caught up. */
export async function follow(
  replica: RedisServer,
  primary: RedisServer,
): Promise<void> {
  await replica.command("REPLICAOF", primary.host, primary.port);
  await until("the replica has caught up", () => hasAllData(replica));
}

/**
 * Swaps the roles of the two servers with Redis's `FAILOVER` command, which blocks writes until the
 * replica has caught up.
 */
export async function handOver(
  primary: RedisServer,
  replica: RedisServer,
): Promise<void> {
  await primary.command("FAILOVER", "TO", replica.host, replica.port);
  await becomesPrimary(replica);
}

/** Resolves when `replica` has caught up with `primary` and has saved the data to disk. */
export function isReady(
  primary: RedisServer,
  replica: RedisServer,
): Promise<void> {
  return until("the replica is ready", async () => {
    const online = String(await primary.command("INFO", "replication"));
    const saved = String(await replica.command("INFO", "persistence"));
    return /state=online/.test(online) && await hasAllData(replica) &&
      !/aof_rewrite_(in_progress|scheduled):1/.test(saved);
  });
}

async function makeCluster(
  primary: RedisServer,
  replica: RedisServer,
): Promise<void> {
  await primary.command("CLUSTER", "ADDSLOTS", ...slotRange());
  await meet(replica, primary);
  const id = String(await primary.command("CLUSTER", "MYID"));
  // The command fails until the replica has learned about the primary.
  await until(
    "the second node becomes a replica",
    () =>
      replica.command("CLUSTER", "REPLICATE", id).then(() => true, () => {}),
  );
  await until("the replica has caught up", () => hasAllData(replica));
  await until("the Cluster is up and lists both nodes", async () => {
    const slots = String(await primary.command("CLUSTER", "SLOTS"));
    const state = String(await replica.command("CLUSTER", "INFO"));
    return slots.includes(`${replica.port}`) && /cluster_state:ok/.test(state);
  });
}

async function hasAllData(replica: RedisServer): Promise<boolean> {
  const info = String(await replica.command("INFO", "replication"));
  return /master_link_status:up/.test(info);
}

function becomesPrimary(server: RedisServer): Promise<void> {
  return until(
    "the replica is the primary",
    () =>
      server.command("INFO", "replication").then(
        (info) => /role:master/.test(String(info)),
        // The server closes all connections during its promotion.
        () => false,
      ),
  );
}
