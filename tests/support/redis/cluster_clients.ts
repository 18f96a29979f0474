/** Opens each supported Cluster client, like `clients.ts` does for a single server. */
import process from "node:process";

import type { LockTarget } from "@dreamer/utils/lock";

import { type OpenClient, sameAsTheLast } from "./clients.ts";
import { connectToCluster } from "./deno_redis.ts";
import { isFull } from "../test.ts";

/** One kind of client. */
export interface ClusterClientKind {
  readonly name: string;
  /** Whether its waiters can be notified. Otherwise they poll. */
  readonly isNotified: boolean;
  open(urls: readonly string[]): Promise<OpenClient>;
}

/** Every kind of Cluster client, for the suites that test the clients themselves. */
export const allClusterClients: readonly ClusterClientKind[] = [
  {
    name: "ioredis Cluster",
    isNotified: true,
    async open([url]) {
      const { Cluster } = await import("ioredis");
      const client = new Cluster([url], { slotsRefreshTimeout: 30_000 });
      client.on("error", () => {});
      await new Promise((ready) => client.once("ready", ready));
      return opened(client, () => client.disconnect());
    },
  },
  {
    name: "glide cluster",
    isNotified: false,
    async open(urls) {
      const { GlideClusterClient, Logger } = await import(
        "@valkey/valkey-glide"
      );
      // GLIDE would otherwise log every error reply.
      Logger.setLoggerConfig("off");
      const client = await GlideClusterClient.createClient({
        addresses: urls.map((url) => {
          const { hostname, port } = new URL(url);
          return { host: hostname, port: Number(port) };
        }),
        requestTimeout: 10_000,
      });
      return opened(client, () => client.close());
    },
  },
  {
    name: "redis cluster",
    isNotified: true,
    async open(urls) {
      const { createCluster } = await import("redis");
      const settings = {
        ...sameAsTheLast,
        rootNodes: urls.map((url) => ({ url })),
      };
      const client = createCluster(settings);
      client.on("error", () => {});
      await client.connect();
      return opened(client as unknown as LockTarget, () => client.destroy());
    },
  },
  // The client that this imitates runs only under Deno.
  ...process.versions.deno === undefined ? [] : [
    {
      name: "deno-redis cluster",
      isNotified: false,
      async open(urls: readonly string[]) {
        const client = await connectToCluster({
          nodes: urls.map((url) => {
            const { hostname, port } = new URL(url);
            return { hostname, port: Number(port) };
          }),
        });
        return opened(client, () => client.close());
      },
    },
  ],
];

/** The clients for all other suites. The full tier uses every client. */
export const clusterClients: readonly ClusterClientKind[] = isFull
  ? allClusterClients
  : allClusterClients.filter(({ isNotified }) => isNotified);

function opened(client: LockTarget, end: () => unknown): OpenClient {
  const close = async () => void await end();
  return { client, close, [Symbol.asyncDispose]: close };
}
