/** Opens the Redis client of a simulated machine, using a real client library where there is one. */
import { Buffer } from "node:buffer";
import type { Duplex } from "node:stream";

import type { CommandFunction, LockTarget } from "../../../../mod.ts";
import { encode, parseReply } from "../../../support/redis/resp.ts";
import type { Client, Dependencies } from "../client.ts";
import { ENTRY, HOST } from "../site.ts";
import { GROUP, type Setup } from "./setups.ts";
import type { Shard } from "./shard.ts";

type Emitter = { on(event: "error", listener: () => void): unknown };
type Ioredis = LockTarget & Emitter & { disconnect(): void };
type NodeRedis = LockTarget & Emitter & {
  connect(): Promise<unknown>;
  destroy(): unknown;
};
type IoredisModule = Record<
  "Redis" | "Cluster",
  new (...options: unknown[]) => Ioredis
>;
type NodeRedisModule = Record<
  "createClient" | "createClientPool" | "createCluster" | "createSentinel",
  (...options: unknown[]) => NodeRedis
>;

/** Opens a random kind of client that suits the setup. */
export function openClient(
  setup: Setup,
  shards: readonly Shard[],
  dependencies: Dependencies,
): Client {
  const { random, modules } = dependencies;
  const node = { host: HOST, port: shards[0].primary.port };
  const entry = { host: HOST, port: ENTRY };
  switch (setup) {
    case "managed":
      return openSingle(ENTRY, dependencies);
    case "sentinel":
      return random.chance(0.6)
        ? ioredis(dependencies, "Redis", {
          sentinels: [entry],
          name: GROUP,
          failoverDetector: true,
        })
        : nodeRedis(dependencies, "createSentinel", {
          sentinelRootNodes: [entry],
          name: GROUP,
          reserveClient: true,
        });
    case "cluster":
      return random.chance(0.6)
        ? ioredis(dependencies, "Cluster", [node])
        : nodeRedis(dependencies, "createCluster", {
          rootNodes: [{ socket: node }],
        });
    case "quorum": {
      const all = shards.map(({ primary }) =>
        openSingle(primary.port, dependencies)
      );
      return {
        name: all.map(({ name }) => name).join(" + "),
        target: modules.library.redlock(all.map(({ target }) => target)),
        close: () => all.forEach((client) => client.close()),
      };
    }
  }
}

function openSingle(port: number, dependencies: Dependencies): Client {
  const socket = { host: HOST, port };
  const reconnectOnError = ({ message }: Error) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(message) && 2;
  return dependencies.random.pick([
    () => ioredis(dependencies, "Redis", socket),
    () => ioredis(dependencies, "Redis", { ...socket, reconnectOnError }),
    () => ioredis(dependencies, "Redis", { ...socket, commandTimeout: 1_000 }),
    () =>
      ioredis(dependencies, "Redis", { ...socket, enableOfflineQueue: false }),
    () => nodeRedis(dependencies, "createClient", { socket }),
    () =>
      nodeRedis(dependencies, "createClientPool", { socket }, { maximum: 32 }),
    () => byRequests(port, dependencies),
  ])();
}

function ioredis(
  { modules, random }: Dependencies,
  kind: keyof IoredisModule,
  options: object,
): Client {
  // ioredis 5 can stop reconnecting after its `failoverDetector` has reported a failover.
  const isOld = !("failoverDetector" in options) && random.chance(0.5);
  const name = isOld ? "ioredis5" : "ioredis";
  const client = new (modules.load<IoredisModule>(name)[kind])(options);
  client.on("error", () => {});
  return {
    name: `${name} ${kind} ${Object.keys(options).at(-1)}`,
    target: client,
    showsReconnects: kind === "Redis",
    supportsReplicas: true,
    close: () => client.disconnect(),
  };
}

function nodeRedis(
  { modules }: Dependencies,
  kind: keyof NodeRedisModule,
  ...options: object[]
): Client {
  const client = modules.load<NodeRedisModule>("@redis/client")[kind](
    ...options,
  );
  client.on("error", () => {});
  client.connect().catch(() => {});
  return {
    name: `node-redis ${kind}`,
    target: client,
    showsReconnects: kind === "createClient" || kind === "createSentinel",
    supportsReplicas: true,
    hasSpareConnections: kind === "createClientPool",
    close: () => void client.destroy(),
  };
}

/** Returns a command function that uses one connection for each command in flight, like HTTP. */
function byRequests(port: number, { connect }: Dependencies): Client {
  const open = new Set<Duplex>();
  const idle: Duplex[] = [];
  const target: CommandFunction = (words) =>
    new Promise((resolve, reject) => {
      const socket = idle.pop() ?? connect(port);
      open.add(socket);
      socket.removeAllListeners("error").on("error", (error) => {
        if (idle.includes(socket)) idle.splice(idle.indexOf(socket), 1);
        reject(error);
      });
      socket.once("data", (bytes) => {
        const { value } = parseReply(Buffer.from(bytes))!;
        idle.push(socket);
        (value instanceof Error ? reject : resolve)(value);
      });
      socket.write(encode(words));
    });
  return {
    name: "function",
    target,
    hasSpareConnections: true,
    close: () => open.forEach((socket) => socket.destroy()),
  };
}
