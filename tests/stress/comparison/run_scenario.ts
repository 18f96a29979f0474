/** Runs one scenario with one library. */
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { sleep } from "../../support/time/sleep.ts";
import { check, type Findings } from "./checker.ts";
import {
  type Client,
  type ClientSettings,
  type Outcome,
  startClient,
} from "./client.ts";
import { type Group, groups } from "../servers/group.ts";
import { libraryNamed } from "./libraries/all.ts";
import { openRegister } from "../servers/register.ts";
import type { Scenario } from "./scenario.ts";
import { postgresServer, startDatabase } from "../servers/postgres.ts";
import { DURABLE, redisServer } from "../servers/redis.ts";
import type { Server } from "../servers/server.ts";

/** The result of one run. */
export interface Result extends Findings {
  /** When the fault happened, in ms on the register's clock. */
  readonly faultAt: number;
  readonly holder: Outcome;
  readonly waiter: Outcome;
  /** The error that stopped the scenario early. */
  readonly error?: string;
}

/** The default lease, for scenarios in which the holder doesn't have to keep its lock. */
const LEASE_MS = 2_000;

/**
 * Runs a scenario with its own servers and processes.
 *
 * @returns `undefined` if the scenario doesn't apply to the library or its backend.
 */
export async function runScenario(
  scenario: Scenario,
  library: string,
  registerUrl: string,
): Promise<Result | undefined> {
  const { canCancel, server } = libraryNamed(library);
  if (scenario.needsCancel && !canCancel) return;
  const isPostgres = server === "postgres";
  if (scenario.redisOnly !== undefined && isPostgres) return;
  const { leaseMs = LEASE_MS, isDurable, hasThird, topology } = scenario;
  const key = `faults:${crypto.randomUUID()}`;
  const redisServers: RedisServer[] = [];
  const servers: Server[] = [];
  const clients: Client[] = [];
  let group: Group | undefined;
  const register = await openRegister(registerUrl);
  try {
    if (topology !== undefined) group = await groups[topology]();
    for (let i = group ? 1 : 0; i < (scenario.servers ?? 1); i++) {
      if (isPostgres) {
        servers.push(postgresServer(await startDatabase()));
        continue;
      }
      const redis = await startRedis({ args: isDurable ? [...DURABLE] : [] });
      redisServers.push(redis);
      servers.push(redisServer(redis));
    }
    const settings: ClientSettings = {
      library,
      key,
      leaseMs,
      registerUrl,
      protocol: topology ?? (isPostgres ? "postgres" : "redis"),
      ports: (group ? [group.entry] : servers).map(({ port }) => port),
    };
    for (let i = 0; i < (hasThird ? 3 : 2); i++) {
      clients.push(await startClient(settings));
    }
    const [holder, waiter, third] = clients;
    let faultAt = register.now();
    let error: string | undefined;
    await scenario.run({
      holder,
      waiter,
      third,
      clients,
      key,
      leaseMs,
      server: servers[0],
      servers,
      redis: redisServers[0],
      failOver: () => group!.failOver(),
      markFault: () => void (faultAt = register.now()),
      sleep,
    }).catch((reason) => error = String(reason));
    return {
      ...check(await register.read(key)),
      faultAt,
      holder: holder.outcome,
      waiter: waiter.outcome,
      ...error !== undefined && { error },
    };
  } finally {
    register.close();
    for (const resource of [...clients, ...servers, group]) {
      await resource?.[Symbol.asyncDispose]();
    }
  }
}
