/** Checks the settings of the caller's client, without sending anything. */

import {
  type CheckOutcome,
  type CheckOutcomes,
  ok,
  unknown,
  warning,
} from "./finding.ts";

type Options = Readonly<Record<string, unknown>>;

/** The members that the checks read. Each client has only some, and a wrapper may have none. */
interface Client extends Options {
  readonly options?: Options & { readonly redisOptions?: Options };
  /** The options of a node-redis Cluster. */
  readonly _options?: { readonly defaults?: Options };
  /** The options of Valkey GLIDE. */
  readonly config?: Options;
  listenerCount?(event: string): number;
}

const CLIENT_UNREADABLE = unknown(
  "The client doesn't show what this check needs.",
  "Pass the client itself rather than a wrapper.",
);

/** Checks a client of ioredis, node-redis or Bun. Other clients get no outcomes. */
export function checkRedisClient(target: object): CheckOutcomes {
  const client = target as Client;
  if (client.call && client.evalsha) return checkIoredis(client);
  if (typeof client.isOpen === "boolean" || client.internal_send_command) {
    return checkNodeRedis(client);
  }
  const isBun = typeof client.connected === "boolean" && client.send;
  if (isBun) return { "client-version": checkBunVersion(globalThis) };
  return {};
}

/** Checks the timeouts and the error listener of a `pg` pool. Other clients get no outcomes. */
export function checkPgPool(pool: object | undefined): CheckOutcomes {
  if (pool === undefined) return {};
  const { options } = pool as Client;
  const url = String(options?.connectionString);
  const isInUrl = /[?&]query_timeout=[1-9]/.test(url);
  const recommended: Record<string, string> = {};
  if (!isInUrl) recommended.query_timeout = "5_000";
  recommended.connectionTimeoutMillis = "2_000";
  return {
    "client-timeouts": checkRecommendedOptions(
      options,
      recommended,
      STALL_RISK,
    ),
    "client-errors": checkErrorListener(pool as Client),
  };
}

/** Returns the number of the Redis database that the client's options name. */
export function configuredDatabaseOf(client: object): number {
  const { options, _options, config } = client as Client;
  const database = options?.redisOptions?.db ?? options?.db ??
    options?.database ?? _options?.defaults?.database ?? config?.databaseId;
  return Number(database) || 0;
}

const STALL_RISK =
  "a dead connection can hold up renewals until locks are lost";
const OLD_PRIMARY_RISK =
  "it can stay connected to the old primary after a failover";

const IOREDIS_TOO_OLD = warning(
  `ioredis ignores socketTimeout before version 5.4, so ${STALL_RISK}.`,
  "Upgrade ioredis, and add { socketTimeout: 5_000 } to its options.",
);

function checkIoredis(client: Client): CheckOutcomes {
  const timeouts = { "client-timeouts": checkIoredisTimeouts(client) };
  // A Cluster client follows a failover by itself.
  return client.isCluster
    ? { ...timeouts, "client-version": checkIoredisClusterVersion(client) }
    : { ...timeouts, "client-failover": checkIoredisFailover(client) };
}

function checkIoredisClusterVersion({ options }: Client): CheckOutcome {
  if (!options) return CLIENT_UNREADABLE;
  // The client doesn't show its version, so look for an option whose default was added in 6.1.
  if (options.subscriberNodeRole) return ok("This is ioredis 6.1 or later.");
  // A fork such as iovalkey looks the same as an old ioredis, so the message names both.
  return warning(
    "Unless this client is a fork such as iovalkey, it is ioredis before 6.1, " +
      "which can stop reconnecting after the whole Cluster was down.",
    "If you use ioredis, upgrade to 6.1 or later.",
  );
}

function checkIoredisTimeouts(client: Client): CheckOutcome {
  const { options, isCluster } = client;
  const recommended = { socketTimeout: "5_000" };
  if (isCluster) {
    const nodeOptions = options && { ...options.redisOptions };
    return checkRecommendedOptions(
      nodeOptions,
      recommended,
      STALL_RISK,
      "redisOptions",
    );
  }
  // Old versions of ioredis accept `socketTimeout` but ignore it, so look for the method that
  // applies this option.
  if (client.silentEmit && !client.setSocketTimeout) return IOREDIS_TOO_OLD;
  return checkRecommendedOptions(options, recommended, STALL_RISK);
}

function checkIoredisFailover({ options }: Client): CheckOutcome {
  const recommended: Record<string, string> = {
    reconnectOnError:
      "(error) => /\\b(READONLY|LOADING|MASTERDOWN) /.test(error.message) && 2",
  };
  if (options?.sentinels) recommended.failoverDetector = "true";
  return checkRecommendedOptions(options, recommended, OLD_PRIMARY_RISK);
}

function checkNodeRedis(client: Client): CheckOutcomes {
  const errors = { "client-errors": checkErrorListener(client) };
  if (!client.getSentinelNode) return errors;
  return { ...errors, "client-version": checkNodeRedisSentinelVersion(client) };
}

function checkNodeRedisSentinelVersion(client: Client): CheckOutcome {
  // The client doesn't show its version, so look for a command that was added in 6.4.
  if (client.sExpire) return ok("This is node-redis 6.4 or later.");
  return warning(
    `Before version 6.4, node-redis may not reconnect to its sentinel, so ${OLD_PRIMARY_RISK}.`,
    "Upgrade to node-redis 6.4 or later.",
  );
}

/**
 * Warns if any of the recommended options is not set.
 *
 * @param recommended The options to look for, each with the value that the remedy suggests.
 * @param risk What can happen without them, as the end of a sentence.
 */
function checkRecommendedOptions(
  options: Options | undefined,
  recommended: Options,
  risk: string,
  place = "options",
): CheckOutcome {
  if (!options) return CLIENT_UNREADABLE;
  const names = Object.keys(recommended);
  const missing = names.filter((name) => !options[name]);
  if (missing.length === 0) return ok(`The client has ${names.join(" and ")}.`);
  const settings = missing.map((name) => `${name}: ${recommended[name]}`);
  return warning(
    `The client has no ${missing.join(" and no ")}, so ${risk}.`,
    `Add { ${settings.join(", ")} } to its ${place}.`,
  );
}

function checkErrorListener(client: Client): CheckOutcome {
  const count = client.listenerCount?.("error");
  if (count === undefined) return CLIENT_UNREADABLE;
  if (count > 0) return ok("The client has an error listener.");
  return warning(
    "The client has no error listener, so a broken connection crashes the process.",
    'Call its method on("error", console.error).',
  );
}

/** Checks the version of Bun that the global object shows. */
export function checkBunVersion(global: object): CheckOutcome {
  const { version } = (global as { Bun?: { version?: string } }).Bun ?? {};
  if (version === undefined) return CLIENT_UNREADABLE;
  if (version.startsWith("1.4.")) {
    return warning(
      `The Redis client of Bun ${version} can stay closed after one failed reconnect, until you call connect().`,
      "Upgrade to Bun 1.5 or later, or use ioredis.",
    );
  }
  if (!/^(0|1\.[0-3])\./.test(version)) return ok(`This is Bun ${version}.`);
  return warning(
    `The Redis client of Bun ${version} can mix up replies after a broken connection.`,
    "Upgrade to Bun 1.5 or later, or use node-redis.",
  );
}
