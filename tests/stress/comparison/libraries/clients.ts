/** The clients, with their default settings. */
import { Cluster, Redis } from "ioredis";
import { Pool } from "pg";

import { GROUP } from "../../../support/redis_sentinel.ts";

/** What a client asks for the server that has the lock: a sentinel, or a node of a Cluster. */
export type GroupKind = "sentinel" | "cluster";

/** What is at an address: a server with locks, or what to ask for it. */
export type Protocol = "redis" | "postgres" | GroupKind;

/**
 * A client of ioredis that keeps quiet about broken connections. Libraries know no other
 * type than `Redis`; they use what both have.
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
      // Without it, a client stays at the old primary for some seconds.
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

/** A pool for the database `lock` that keeps quiet about broken connections. */
export function openPool(url: string): Pool {
  const { hostname: host, port } = new URL(url);
  const who = { user: "lock", database: "lock" };
  const pool = new Pool({ host, port: Number(port), ...who });
  pool.on("error", () => {});
  return pool;
}

/**
 * Imports a package by a computed name, so that type checks and our own column
 * need none of the other libraries.
 */
export async function load<Package>(name: string): Promise<Package> {
  return await import(name);
}
