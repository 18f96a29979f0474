/** Servers of which one can take over from another, and how clients find it. */
import { meet, slotRange, startNode } from "../../support/redis_cluster.ts";
import { GROUP, startGroup } from "../../support/redis_sentinel.ts";
import type { RedisServer } from "../../support/redis_server.ts";
import { until } from "../../support/until.ts";
import type { GroupKind } from "./libraries/clients.ts";

/** A primary and its replica. */
export interface Group extends AsyncDisposable {
  /** The server that clients ask for the primary. */
  readonly entry: RedisServer;
  /** Makes the replica the primary, as an administrator does; nothing is lost. */
  failOver(): Promise<void>;
}

/** Starts one for clients that find the primary that way. */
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

/** Makes `replica` a replica of `primary`; resolves once it has all its data. */
export async function follow(
  replica: RedisServer,
  primary: RedisServer,
): Promise<void> {
  await replica.command("REPLICAOF", primary.host, primary.port);
  await until("the replica has all data", () => hasAllData(replica));
}

/**
 * Hands over by Redis' own `FAILOVER`, which holds writes back until the replica has
 * all data. The former primary is a replica then.
 */
export async function handOver(
  primary: RedisServer,
  replica: RedisServer,
): Promise<void> {
  await primary.command("FAILOVER", "TO", replica.host, replica.port);
  await becomesPrimary(replica);
}

/** Resolves once `replica` has all data of `primary`, on disk as well. */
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
  // It has to have heard of the other one.
  await until(
    "the replica is one",
    () =>
      replica.command("CLUSTER", "REPLICATE", id).then(() => true, () => {}),
  );
  await until("the replica has all data", () => hasAllData(replica));
  await until("clients are told of both", async () => {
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
        // It hangs up on everybody as it becomes one.
        () => false,
      ),
  );
}
