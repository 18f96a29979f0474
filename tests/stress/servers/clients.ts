/** Opens Redis and PostgreSQL clients with their default settings. */
import { Cluster, Redis } from "ioredis";
import { Pool } from "pg";

import { GROUP } from "../../support/redis/sentinel.ts";

/** How a client discovers the primary: through a sentinel, or through a node of a Cluster. */
export type GroupKind = "sentinel" | "cluster";

/** The kind of server at an address, which is also the scheme of its URL. */
export type Protocol = "redis" | "postgres" | GroupKind;

/**
 * Opens an ioredis client that doesn't log connection errors. A `Cluster` is cast to `Redis`,
 * because the libraries only accept that type, although they only use methods that both have.
 */
export function openIoredis(url: string): Redis {
  const client = clientFor(new URL(url));
  client.on("error", () => {});
  return client as Redis;
}

function clientFor({ protocol, hostname: host, port }: URL): Redis | Cluster {
  const node = { host, port: Number(port) };
  switch (protocol) {
    case "sentinel:":
      // Without `failoverDetector`, the client stays with the old primary for several seconds.
      return new Redis({
        sentinels: [node],
        name: GROUP,
        failoverDetector: true,
      });
    case "cluster:":
      return new Cluster([node]);
    default:
      return new Redis(node);
  }
}

/** Opens a pool for the database `lock`, and ignores the errors of its idle connections. */
export function openPool(url: string): Pool {
  const { hostname: host, port } = new URL(url);
  const who = { user: "lock", database: "lock" };
  const pool = new Pool({
    host,
    port: Number(port),
    ...who,
    connectionTimeoutMillis: 2_000,
  });
  pool.on("error", () => {});
  return pool;
}

/**
 * Imports a package dynamically, so that the type check and the tests of this library work without
 * the other libraries installed.
 */
export async function load<Package>(name: string): Promise<Package> {
  return await import(name);
}
