/** Implements the `Server` interface for Redis. */
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { until } from "../../support/time/until.ts";
import { follow, handOver } from "./group.ts";
import type { Replica, Server } from "./server.ts";

/** The server arguments that make locks survive a restart. */
export const DURABLE: readonly string[] = [
  ...["--appendonly", "yes", "--appendfsync", "always"],
];

/** Wraps `server` in the interface that scenarios use. */
export function redisServer(server: RedisServer): Server {
  const { port, freeze, thaw, kill, restart } = server;
  return {
    port,
    freeze,
    thaw,
    kill,
    restart,
    async refuseWrites(on) {
      // The server then behaves like a primary that has lost its replicas.
      await server.command(
        "CONFIG",
        "SET",
        "min-replicas-to-write",
        on ? 1 : 0,
      );
    },
    async deleteLocks() {
      await server.command("FLUSHALL");
    },
    startReplica: (isBehind = false) => startReplica(server, isBehind),
    [Symbol.asyncDispose]: () => server.stop(),
  };
}

async function startReplica(
  primary: RedisServer,
  isBehind: boolean,
): Promise<Replica> {
  const replica = await startRedis();
  if (!isBehind) await follow(replica, primary);
  const { port, freeze, thaw } = replica;
  return {
    port,
    freeze,
    thaw,
    caughtUp: () =>
      until("the replica has the lock", async () => {
        const sizes = [primary, replica].map((it) => it.command("DBSIZE"));
        const [all, own] = await Promise.all(sizes);
        return all === own;
      }),
    async promote() {
      await replica.command("REPLICAOF", "NO", "ONE");
    },
    async takeOver() {
      // Give the replica a write to catch up on, so that FAILOVER blocks writes until it has.
      await primary.command("SET", "last", "", "PX", 1);
      await handOver(primary, replica);
    },
    [Symbol.asyncDispose]: () => replica.stop(),
  };
}
