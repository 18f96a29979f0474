/** Redis servers: one for single locks, which has a replica, and three for a quorum. */
import { startProxy } from "../../support/proxy.ts";
import { type RedisServer, startRedis } from "../../support/redis_server.ts";
import { until } from "../../support/until.ts";
import { follow, handOver, isReady } from "../comparison/group.ts";
import { DURABLE } from "../servers/redis.ts";
import { LONGEST_MS, sleep } from "./faults.ts";
import { pick } from "./kinds.ts";
import type { Site } from "./site.ts";

const SERVERS = 4;
/** How long it may take until the servers are empty. */
const LEFT_MS = 60_000;

/** Starts them. */
export async function startRedisSite(): Promise<Site> {
  // What is written survives a restart: no lock may be lost by one.
  const start = () => startRedis({ args: [...DURABLE] });
  const servers: RedisServer[] = [];
  for (let i = 0; i < SERVERS; i++) servers.push(await start());
  let replica = await start();
  await follow(replica, servers[0]);
  // Leads to the one of the two that is the primary.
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
        // Meanwhile connections stay at the other one.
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

/** What outlives a lock, until it expires. */
const KEPT = /:(fence|result|since)$/;

async function nothingLeft(servers: readonly RedisServer[]): Promise<void> {
  for (const server of servers) {
    let left: string[] = [];
    await until("nothing is left", async () => {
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
