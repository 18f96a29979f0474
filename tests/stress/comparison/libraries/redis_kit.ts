/** Adapts @redis-kit/lock, following its example "auto-extension for long operations". */
import { GROUP } from "../../../support/redis/sentinel.ts";
import { load } from "../../servers/clients.ts";
import type { Library } from "./library.ts";

interface NodeRedis {
  on(event: "error", listener: () => void): unknown;
  connect(): Promise<unknown>;
}

interface ClientPackage {
  createClient(options: { url: string }): NodeRedis;
  createSentinel(options: object): NodeRedis;
  createCluster(options: object): NodeRedis;
}

interface Package {
  Redlock: new (clients: readonly NodeRedis[], options: object) => {
    acquire(key: string, leaseMs: number): Promise<
      {
        readonly isValid: boolean;
        startAutoExtension(thresholdMs: number): void;
        release(): Promise<boolean>;
      } | null
    >;
  };
}

export const redisKit: Library = {
  packages: ["@redis-kit/lock", "redis"],
  usage: "`redlock.acquire(…)`, `lock.startAutoExtension(…)` with a sixth of " +
    "the lease, as in its example, `lock.isValid`; `maxRetryAttempts` by the " +
    "time to wait",
  async connect(urls) {
    const { Redlock } = await load<Package>("@redis-kit/lock");
    const redis = await load<ClientPackage>("redis");
    const clients = urls.map((url) => clientFor(redis, new URL(url)));
    for (const client of clients) client.on("error", () => {});
    await Promise.all(clients.map((client) => client.connect()));
    return async ({ key, leaseMs, waitMs }, work) => {
      // The library waits at least 200 ms between attempts.
      const maxRetryAttempts = Math.ceil(waitMs / 200);
      const redlock = new Redlock(clients, { maxRetryAttempts });
      const lock = await redlock.acquire(key, leaseMs);
      if (lock === null) throw new Error("Not acquired");
      lock.startAutoExtension(Math.floor(leaseMs / 6));
      try {
        await work({ isHeld: () => lock.isValid });
      } finally {
        await lock.release();
      }
    };
  },
};

function clientFor(redis: ClientPackage, url: URL): NodeRedis {
  const { protocol, hostname: host, port } = url;
  switch (protocol) {
    case "sentinel:":
      return redis.createSentinel({
        name: GROUP,
        sentinelRootNodes: [{ host, port: Number(port) }],
      });
    case "cluster:":
      return redis.createCluster({
        rootNodes: [{ url: `redis://${host}:${port}` }],
      });
    default:
      return redis.createClient({ url: url.href });
  }
}
