/** Runs a test on each imitation of a hosted service, at a distance of 40 ms. */
import type { LockTarget } from "@dreamer/utils/lock";
import { allClients, type ClientKind } from "../../../support/redis/clients.ts";
import {
  type HostedRedis,
  startHosted,
} from "../../../support/redis/hosted.ts";
import {
  GROWN_ELASTICACHE,
  REDIS_CLOUD,
  UPSTASH,
} from "../../../support/redis/providers.ts";
import { test } from "../../../support/test.ts";

const SETUPS = [
  [UPSTASH, "upstash"],
  [GROWN_ELASTICACHE, "redis"],
  [REDIS_CLOUD, "ioredis"],
] as const;

/** A test with two clients, which stand in for two processes. */
type Case = (
  here: LockTarget,
  there: LockTarget,
  server: HostedRedis,
) => Promise<void>;

export function clientNamed(wanted: string): ClientKind {
  return allClients.find(({ name }) => name === wanted)!;
}

export function onEachService(title: string, fn: Case): void {
  for (const [provider, clientName] of SETUPS) {
    const { open } = clientNamed(clientName);
    test(`${provider.name}: ${title}`, async () => {
      await using server = await startHosted(provider);
      await using here = await open(server.url);
      await using there = await open(server.url);
      server.proxy.delayReplies(40);
      await fn(here.client, there.client, server);
    }, { allowTimers: "a subscription outlives its last waiter by a second" });
  }
}
