/** A Redis Cluster of one's own: three masters, and nobody to take over. */
import { majorVersion, type RedisServer, startRedis } from "./redis_server.ts";
import { until } from "./until.ts";

const SLOTS = 16_384;

/** A running Cluster. */
export interface RedisCluster extends AsyncDisposable {
  readonly masters: readonly RedisServer[];
  /** The URL of each. */
  readonly urls: readonly string[];
  stop(): Promise<void>;
  /** Asks all of them, one after the other. */
  command(...args: (string | number)[]): Promise<unknown[]>;
  /** Asks whichever has `key`. */
  commandFor(key: string, ...args: (string | number)[]): Promise<unknown>;
  /** Opens the slot of `key`, on its way to the next master. */
  move(key: string): Promise<Move>;
}

/** A slot on its way from one master to another, as `redis-cli` moves them. */
export interface Move {
  readonly from: RedisServer;
  readonly to: RedisServer;
  /** Moves these keys; those that are not there are none. */
  keys(...keys: string[]): Promise<void>;
  /** Moves what is left, and gives the slot to the other one. */
  finish(): Promise<void>;
}

/** Starts one; every slot is served when this resolves. */
export async function startCluster(): Promise<RedisCluster> {
  const masters = await Promise.all([0, 1, 2].map(startNode));
  const stop = async () => {
    await Promise.all(masters.map((master) => master.stop()));
  };
  /** Where slots are that were moved. */
  const moved = new Map<number, number>();
  /** Done once no slot is being given to another. */
  let reassigning: Promise<void> = Promise.resolve();
  const slotOf = async (key: string) =>
    Number(await masters[0].command("CLUSTER", "KEYSLOT", key));
  const masterOf = (slot: number) =>
    moved.get(slot) ?? Math.floor(slot * 3 / SLOTS);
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
      // Busy masters may name each other until they have heard whose slot it is.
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
    async move(key) {
      const slot = await slotOf(key);
      const toIndex = (masterOf(slot) + 1) % masters.length;
      const [from, to] = [masters[masterOf(slot)], masters[toIndex]];
      const [fromId, toId] = await Promise.all(
        [from, to].map((it) => it.command("CLUSTER", "MYID").then(String)),
      );
      const set = (on: RedisServer, state: string, id: string) =>
        on.command("CLUSTER", "SETSLOT", slot, state, id);
      await set(to, "IMPORTING", fromId);
      // It may not have heard yet that a slot that was moved is its own again.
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
          // One after the other: each counts up what decides who has a slot, and
          // of two who count at the same time one may lose what it was given.
          const before = reassigning;
          reassigning = (async () => {
            await before;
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
    await join(masters);
  } catch (error) {
    await stop();
    throw error;
  }
  return cluster;
}

/** Starts a node that knows no other, and has no slots. */
export async function startNode(): Promise<RedisServer> {
  return await startRedis({
    // Before Redis 7 it follows from the other port.
    hasBusPort: majorVersion() >= 7,
    args: [
      ...["--cluster-enabled", "yes", "--cluster-config-file", "nodes.conf"],
      // Without it ioredis would be sent to no address at all.
      ...["--cluster-announce-ip", "127.0.0.1"],
      ...["--cluster-node-timeout", "15000"],
    ],
  });
}

/** The slots from `from` to before `to`. Commands take ranges only since Redis 7. */
export function slotRange(from = 0, to = SLOTS): number[] {
  return Array.from({ length: to - from }, (_, nth) => from + nth);
}

/** Tells `node` of `other`. */
export async function meet(
  node: RedisServer,
  other: RedisServer,
): Promise<void> {
  const setting = String(await other.command("CONFIG", "GET", "cluster-port"));
  // Before Redis 7 there is no such setting.
  const bus = setting.split(",")[1] ?? other.port + 10_000;
  await node.command("CLUSTER", "MEET", other.host, other.port, bus);
}

async function join(masters: readonly RedisServer[]): Promise<void> {
  const [first] = masters;
  for (const [i, master] of masters.entries()) {
    const from = Math.ceil(i * SLOTS / 3);
    const to = Math.ceil((i + 1) * SLOTS / 3);
    await master.command("CLUSTER", "ADDSLOTS", ...slotRange(from, to));
    // Epochs of their own, or they would have to agree on them first.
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
