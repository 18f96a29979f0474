/** Opens each client that can find its primary through a sentinel. */
import type { LockTarget } from "@dreamer/utils/lock";

import type { OpenClient } from "./clients.ts";
import { GROUP, type RedisGroup } from "./sentinel.ts";
import { isFull } from "../test.ts";

/** One kind of client. */
export interface SentinelClientKind {
  readonly name: string;
  open(group: RedisGroup): Promise<OpenClient>;
}

/** Every kind of Sentinel client, for the suites that test the clients themselves. */
export const allSentinelClients: readonly SentinelClientKind[] = [
  {
    name: "ioredis by sentinel",
    async open({ sentinel: { host, port } }) {
      const { Redis } = await import("ioredis");
      return await openIoredis(
        new Redis({
          sentinels: [{ host, port }],
          name: GROUP,
          lazyConnect: true,
        }),
      );
    },
  },
  {
    name: "ioredis5 by sentinel",
    async open({ sentinel: { host, port } }) {
      const { Redis } = await import("ioredis5");
      return await openIoredis(
        new Redis({
          sentinels: [{ host, port }],
          name: GROUP,
          lazyConnect: true,
        }),
      );
    },
  },
  {
    name: "redis sentinel",
    async open(group) {
      const { createSentinel } = await import("redis");
      return await openNodeRedis(createSentinel(settings(group)));
    },
  },
  {
    name: "redis5 sentinel",
    async open(group) {
      const { createSentinel } = await import("redis5");
      return await openNodeRedis(createSentinel(settings(group)));
    },
  },
];

/** The clients with the settings that `docs/redis.md` recommends. */
const documentedClients: readonly SentinelClientKind[] = [
  {
    name: "ioredis by sentinel, as documented",
    async open({ sentinel: { host, port } }) {
      const { Redis } = await import("ioredis");
      return await openIoredis(
        new Redis({
          sentinels: [{ host, port }],
          name: GROUP,
          lazyConnect: true,
          failoverDetector: true,
          sentinelReconnectStrategy: () => 1_000,
          sentinelCommandTimeout: 1_000,
          connectTimeout: 2_000,
          socketTimeout: 5_000,
          reconnectOnError: ({ message }) =>
            /\b(READONLY|LOADING|MASTERDOWN) /.test(message) && 2,
        }),
      );
    },
  },
  {
    name: "redis sentinel, as documented",
    async open(group) {
      const { createSentinel } = await import("redis");
      return await openNodeRedis(createSentinel({
        ...settings(group),
        reserveClient: true,
        sentinelClientOptions: {
          pingInterval: 1_000,
          socket: { socketTimeout: 3_000, connectTimeout: 1_000 },
        },
      }));
    },
  },
];

/**
 * The clients for all other suites. The full tier uses every client. Only it has those with the
 * documented settings, whose short timeouts could fail on a busy machine.
 */
export const sentinelClients: readonly SentinelClientKind[] = isFull
  ? [...allSentinelClients, ...documentedClients]
  : allSentinelClients.filter(({ name }) => !/5/.test(name));

function settings({ sentinel: { host, port } }: RedisGroup) {
  return {
    name: GROUP,
    sentinelRootNodes: [{ host, port }],
    // On a busy machine, the connection to the sentinel can time out. Before version 6.4, node-redis
    // never opens it again, and so misses the failover.
    sentinelClientOptions: { socket: { connectTimeout: 0 } },
  };
}

async function openIoredis(
  client: LockTarget & {
    connect(): Promise<unknown>;
    disconnect(): void;
    on(event: "error", listener: () => void): unknown;
  },
): Promise<OpenClient> {
  client.on("error", () => {});
  await client.connect();
  return opened(client, () => client.disconnect());
}

async function openNodeRedis(
  client: LockTarget & {
    connect(): Promise<unknown>;
    destroy(): unknown;
    on(event: "error", listener: () => void): unknown;
  },
): Promise<OpenClient> {
  client.on("error", () => {});
  await client.connect();
  return opened(client, () => client.destroy());
}

function opened(client: LockTarget, end: () => unknown): OpenClient {
  const close = async () => void await end();
  return { client, close, [Symbol.asyncDispose]: close };
}
