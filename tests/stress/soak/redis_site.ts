/** The servers of a soak on Redis: a primary with a replica, and three more for a quorum. */
import { startProxy } from "../../support/network/proxy.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { sleep } from "../../support/time/sleep.ts";
import { until } from "../../support/time/until.ts";
import { follow, handOver, isReady } from "../servers/group.ts";
import { DURABLE } from "../servers/redis.ts";
import { LONGEST_MS } from "./faults.ts";
import { pick } from "./kinds.ts";
import type { Site } from "./site.ts";

const SERVERS = 4;
/** How long to wait for the servers to become empty after a round. */
const LEFT_MS = 60_000;

/** Starts all five servers. */
export async function startRedisSite(): Promise<Site> {
  // The servers persist every write, so a restart must not lose a lock.
  const start = () => startRedis({ args: [...DURABLE] });
  const servers: RedisServer[] = [];
  for (let i = 0; i < SERVERS; i++) servers.push(await start());
  let replica = await start();
  await follow(replica, servers[0]);
  // This proxy always points to the current primary.
  const endpoint = await startProxy(servers[0].port);
  return {
    protocol: "redis",
    ports: [endpoint, ...servers.slice(1)].map(({ port }) => port),
    faults: [
      async function hang(random) {
        const server = pick(servers, random);
        server.freeze();
        await sleep(LONGEST_MS * random());
        server.thaw();
      },
      function restart(random) {
        return pick(servers, random).restart();
      },
      function flushScripts(random) {
        return pick(servers, random).command("SCRIPT", "FLUSH");
      },
      function endSubscriptions(random) {
        const server = pick(servers, random);
        return server.command("CLIENT", "KILL", "TYPE", "pubsub");
      },
      async function failOver(random) {
        const [primary] = servers;
        await isReady(primary, replica);
        await handOver(primary, replica);
        [servers[0], replica] = [replica, primary];
        endpoint.moveTo(servers[0].port);
        // During this delay, existing connections stay with the former primary.
        await sleep(random() < 0.5 ? 0 : LONGEST_MS * random());
        endpoint.cut();
      },
    ],
    nothingLeft: () => nothingLeft(servers),
    async [Symbol.asyncDispose]() {
      await endpoint.stop();
      for (const server of [replica, ...servers]) await server.stop();
    },
  };
}

/** Matches the keys that may outlive a lock, provided that they have an expiry. */
const KEPT = /:(fence|result|since)$/;

async function nothingLeft(servers: readonly RedisServer[]): Promise<void> {
  for (const server of servers) {
    let left: string[] = [];
    await until("no lock or waiter is left", async () => {
      left = [];
      for (const name of await server.command("KEYS", "*") as string[]) {
        const expires = await server.command("PTTL", name) !== -1;
        if (!KEPT.test(name) || !expires) left.push(name);
      }
      return left.length === 0;
    }, LEFT_MS).catch(() => {
      throw new Error(`left behind: ${left.join(", ")}`);
    });
  }
}
