/** Starts a primary, its replica, and a sentinel that can promote the replica. */
import { type RedisServer, startRedis } from "./server.ts";
import { until } from "../time/until.ts";

/** The name under which the sentinel monitors the primary. */
export const GROUP = "locks";

/** A running group. */
export interface RedisGroup extends AsyncDisposable {
  readonly primary: RedisServer;
  readonly replica: RedisServer;
  readonly sentinel: RedisServer;
  /** Stops replication, so that the primary's later writes don't reach the replica. */
  part(): Promise<void>;
  /** Resolves once the replica has caught up with the primary. */
  replicated(): Promise<void>;
  /** Resolves once the replica is the primary. */
  promoted(): Promise<void>;
}

/**
 * Starts a group, and resolves once the sentinel knows both servers.
 *
 * @param patienceMs How long the sentinel waits for an unresponsive primary before it starts a
 * failover, and for a promotion before it abandons one. With the default, a busy machine causes
 * neither, even though a stall of 2 s makes the sentinel pause for 30 s.
 */
export async function startGroup(patienceMs = 60_000): Promise<RedisGroup> {
  const started: RedisServer[] = [];
  const stop = async () => {
    // Stop the sentinel first, so that it doesn't see the other servers fail.
    await started.at(-1)?.stop();
    await Promise.all(started.slice(0, -1).map((it) => it.stop()));
  };
  const add = (it: RedisServer): RedisServer => {
    started.push(it);
    return it;
  };
  try {
    const primary = add(await startRedis());
    const replica = add(
      await startRedis({
        args: ["--replicaof", "127.0.0.1", `${primary.port}`],
      }),
    );
    const info = async (server: RedisServer) =>
      String(await server.command("INFO", "replication"));
    // The sentinel looks for replicas when it starts, and then only every ten seconds.
    await until(
      "the replica is online",
      async () =>
        /state=online/.test(await info(primary)) &&
        /master_link_status:up/.test(await info(replica)),
    );
    const sentinel = add(
      await startRedis({
        sentinel: [
          `sentinel monitor ${GROUP} 127.0.0.1 ${primary.port} 1`,
          `sentinel down-after-milliseconds ${GROUP} ${patienceMs}`,
          `sentinel failover-timeout ${GROUP} ${patienceMs}`,
        ],
      }),
    );
    await until("the sentinel knows the replica", async () => {
      const text = String(
        await sentinel.command("SENTINEL", "REPLICAS", GROUP),
      );
      // Don't look for its port, because under `npm run shake` that is the port of a proxy.
      return text.includes("master-link-status,ok");
    });
    return {
      primary,
      replica,
      sentinel,
      async part() {
        // The primary has no password, so it rejects a replica that sends one.
        await replica.command("CONFIG", "SET", "masterauth", "nobody's");
        await primary.command("CLIENT", "KILL", "TYPE", "replica");
      },
      async replicated() {
        // WAIT covers only the writes up to this connection's last one, so write something first.
        await primary.command("SET", "replicated", "", "PX", 1);
        await until(
          "the replica has caught up",
          async () => await primary.command("WAIT", 1, 100) === 1,
        );
      },
      promoted: () =>
        until(
          "the replica has become the primary",
          // The replica closes all its connections when it is promoted.
          () =>
            info(replica).then((it) => it.includes("role:master"), () => {}),
        ),
      [Symbol.asyncDispose]: stop,
    };
  } catch (error) {
    await stop();
    throw error;
  }
}
