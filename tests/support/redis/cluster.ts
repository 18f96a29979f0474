/** Starts a Redis Cluster for a test, with three masters and no replicas. */
import { majorVersion, type RedisServer, startRedis } from "./server.ts";
import { until } from "../time/until.ts";

const SLOTS = 16_384;

/** A running Cluster. */
export interface RedisCluster extends AsyncDisposable {
  readonly masters: readonly RedisServer[];
  /** The URL of each master. */
  readonly urls: readonly string[];
  stop(): Promise<void>;
  /** Sends a command to each master in turn, and returns their replies. */
  command(...args: (string | number)[]): Promise<unknown[]>;
  /** Sends a command to the master that serves `key`. */
  commandFor(key: string, ...args: (string | number)[]): Promise<unknown>;
  /** Starts migrating the slot of `key` to the master with that index, or else to the next. */
  move(key: string, index?: number): Promise<Move>;
}

/** The migration of a slot between two masters, with the same steps as in `redis-cli`. */
export interface Move {
  readonly from: RedisServer;
  readonly to: RedisServer;
  /** Moves these keys, and ignores those that don't exist. */
  keys(...keys: string[]): Promise<void>;
  /** Moves the remaining keys, and assigns the slot to its new master. */
  finish(): Promise<void>;
}

/**
 * Starts a Cluster, and resolves once every slot is served.
 *
 * @param firstSlots Where the range of each master starts. By default, the ranges are equally long.
 */
export async function startCluster(
  firstSlots = [0, 1, 2].map((i) => Math.ceil(i * SLOTS / 3)),
): Promise<RedisCluster> {
  const masters = await Promise.all([0, 1, 2].map(startNode));
  const stop = async () => {
    await Promise.all(masters.map((master) => master.stop()));
  };
  /** The index of the new master of each slot that was moved. */
  const moved = new Map<number, number>();
  /** Resolves once no slot is being reassigned. */
  let reassigning: Promise<void> = Promise.resolve();
  const slotOf = async (key: string) =>
    Number(await masters[0].command("CLUSTER", "KEYSLOT", key));
  const masterOf = (slot: number) =>
    moved.get(slot) ?? firstSlots.findLastIndex((first) => first <= slot);
  const cluster: RedisCluster = {
    masters,
    urls: masters.map(({ url }) => url),
    stop,
    [Symbol.asyncDispose]: stop,
    async command(...args) {
      const replies: unknown[] = [];
      for (const master of masters) replies.push(await master.command(...args));
      return replies;
    },
    async commandFor(key, ...args) {
      let master = masters[masterOf(await slotOf(key))];
      let reply: unknown;
      // Busy masters may redirect to each other until they learn who owns the slot.
      await until(`a master serves the slot of ${key}`, async () => {
        try {
          reply = await master.command(...args);
          return true;
        } catch (error) {
          const [, port] = /^Error: MOVED .*:(\d+)$/.exec(String(error)) ?? [];
          const other = masters.find((it) => String(it.port) === port);
          if (other === undefined) throw error;
          master = other;
          return false;
        }
      });
      return reply;
    },
    async move(key, index) {
      const slot = await slotOf(key);
      const toIndex = index ?? (masterOf(slot) + 1) % masters.length;
      const [from, to] = [masters[masterOf(slot)], masters[toIndex]];
      const [fromId, toId] = await Promise.all(
        [from, to].map((it) => it.command("CLUSTER", "MYID").then(String)),
      );
      const set = (on: RedisServer, state: string, id: string) =>
        on.command("CLUSTER", "SETSLOT", slot, state, id);
      await set(to, "IMPORTING", fromId);
      // The source may not know yet that a slot which was moved earlier belongs to it again.
      await until(
        `slot ${slot} can be migrated`,
        () => set(from, "MIGRATING", toId).then(() => true, () => false),
      );
      const migrate = async (...keys: string[]) => {
        if (keys.length === 0) return;
        const [host, port] = [to.host, to.port];
        const command = ["MIGRATE", host, port, "", 0, 30_000, "KEYS", ...keys];
        await from.command(...command);
      };
      return {
        from,
        to,
        keys: migrate,
        async finish() {
          for (;;) {
            const left = await from.command(
              ...["CLUSTER", "GETKEYSINSLOT", slot, 10],
            ) as string[];
            if (left.length === 0) break;
            await migrate(...left);
          }
          // Reassign one slot at a time. Each reassignment increments the configuration epoch, and
          // if two masters do that concurrently, one of them may lose its new slot.
          const before = reassigning;
          reassigning = (async () => {
            await before;
            await untilEpochsAgree(masters);
            await set(to, "NODE", toId);
            await set(from, "NODE", toId);
            const [other] = masters.filter((it) => it !== from && it !== to);
            await set(other, "NODE", toId);
            moved.set(slot, toIndex);
          })();
          await reassigning;
        },
      };
    },
  };
  try {
    await join(masters, firstSlots);
  } catch (error) {
    await stop();
    throw error;
  }
  return cluster;
}

/**
 * Waits until every master knows the newest epoch. A master that is behind would claim its new slot
 * with too low an epoch, and lose it to a late message from the former master. The two would then
 * redirect clients to each other.
 */
function untilEpochsAgree(masters: readonly RedisServer[]): Promise<void> {
  const epochOf = async (master: RedisServer) => {
    const info = String(await master.command("CLUSTER", "INFO"));
    return /cluster_current_epoch:(\d+)/.exec(info)![1];
  };
  return until(
    "the masters agree on the epoch",
    async () => new Set(await Promise.all(masters.map(epochOf))).size === 1,
  );
}

/** Starts a node that has no peers and no slots. */
export async function startNode(): Promise<RedisServer> {
  return await startRedis({
    // Before Redis 7, the bus port is always the client port plus 10,000.
    hasBusPort: majorVersion() >= 7,
    args: [
      ...["--cluster-enabled", "yes", "--cluster-config-file", "nodes.conf"],
      // Without this, the node would announce an empty address to ioredis.
      ...["--cluster-announce-ip", "127.0.0.1"],
      ...["--cluster-node-timeout", "15000"],
    ],
  });
}

/** Lists the slots from `from` to `to - 1`, because commands accept ranges only since Redis 7. */
export function slotRange(from = 0, to = SLOTS): number[] {
  return Array.from({ length: to - from }, (_, nth) => from + nth);
}

/** Introduces `other` to `node`. */
export async function meet(
  node: RedisServer,
  other: RedisServer,
): Promise<void> {
  const setting = String(await other.command("CONFIG", "GET", "cluster-port"));
  // Before Redis 7 there is no such setting.
  const bus = setting.split(",")[1] ?? other.port + 10_000;
  await node.command("CLUSTER", "MEET", other.host, other.port, bus);
}

async function join(
  masters: readonly RedisServer[],
  firstSlots: readonly number[],
): Promise<void> {
  const [first] = masters;
  for (const [i, master] of masters.entries()) {
    const [from, to] = firstSlots.slice(i);
    await master.command("CLUSTER", "ADDSLOTS", ...slotRange(from, to));
    // Give each master a different epoch, so that they don't have to resolve a collision first.
    await master.command("CLUSTER", "SET-CONFIG-EPOCH", i + 1);
    if (master !== first) await meet(master, first);
  }
  await until("every slot is served", async () => {
    for (const master of masters) {
      const state = String(await master.command("CLUSTER", "INFO"));
      if (!/cluster_state:ok/.test(state)) return false;
      if (!/cluster_known_nodes:3/.test(state)) return false;
    }
    return true;
  });
}
