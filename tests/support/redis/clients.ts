/**
 * Opens each supported Redis client against a real server. Each major version of a package is
 * installed under its own name. A package is loaded when its client is first opened, so that a
 * child process loads only the one that it needs.
 */
import type { Redis } from "ioredis";
import { setMaxListeners } from "node:events";
import process from "node:process";

import type { CommandFunction, LockTarget } from "@dreamer/utils/lock";
import type { BunClient } from "../../../src/backends/redis/clients/bun.ts";
import type { CallbackClient } from "../../../src/backends/redis/clients/callbacks.ts";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import type { MinimalClient } from "../../../src/backends/redis/clients/minimal.ts";
import type { NodeRedisClient } from "../../../src/backends/redis/clients/node_redis.ts";
import { Probe } from "../../../src/backends/redis/probes/probe.ts";
import { createUserFunctionAdapter } from "../../../src/backends/redis/clients/command.ts";
import { createMinimalAdapter } from "../../../src/backends/redis/clients/minimal.ts";
import type { RedisAdapter } from "../../../src/backends/redis/clients/adapter.ts";
import {
  connect as connectDenoRedis,
  type ConnectOptions,
  createLazyClient,
  createPoolClient,
} from "./deno_redis.ts";
import { runtime } from "../processes/process.ts";
import { isFull } from "../test.ts";

/** How a client is opened. */
export interface OpenOptions {
  /**
   * What a command does while the server is unreachable. With `queue`, which is every client's
   * default, it waits for the server. With `fail`, it rejects immediately.
   */
  offline?: "queue" | "fail";
  /** After how many milliseconds ioredis rejects a command. It may still send that command. */
  commandTimeout?: number;
  /**
   * Whether ioredis immediately rejects a command that it can't write. It still resends a command
   * that was written but got no reply.
   */
  isOfflineQueueOff?: boolean;
  /**
   * Whether to connect and wait for the connection. The default is true. If it is false, the client
   * is returned as its constructor left it.
   */
  connect?: boolean;
  /**
   * Leaves the client's duplicates unchanged. By default, each gets an 'error' listener so that a
   * broken connection doesn't end the process, although the code that creates it should add one.
   */
  bareDuplicates?: boolean;
}

/** An open client. */
export interface OpenClient extends AsyncDisposable {
  /** The object to pass to the library. */
  readonly client: LockTarget;
  /** Closes the client immediately. A second call does nothing. */
  close(): Promise<void>;
}

/** One kind of client. */
export interface ClientKind {
  /** The client's name in the names of tests. */
  readonly name: string;
  /** Whether its waiters can be notified. Otherwise they poll. */
  readonly isNotified?: boolean;
  /**
   * Set if the client automatically resends a command that got no reply. The value says whether the
   * library can detect that.
   */
  readonly resends?: "seen" | "unseen";
  /** Whether the library can't detect that the client was closed. */
  readonly hidesEnd?: boolean;
  /**
   * Whether the client stays closed after too many attempts to reconnect. With `offline: "fail"`,
   * such a client never recovers by itself.
   */
  readonly givesUp?: boolean;
  /** Opens a client. If it can't connect, this closes the client and rejects. */
  open(url: string, options?: OpenOptions): Promise<OpenClient>;
}

/** The pause between attempts to connect. The usual seconds would be too slow for a test. */
const RETRY_MS = 20;

/** Every kind of client, for the suites that test the clients themselves. */
export const allClients: readonly ClientKind[] = [
  {
    name: "ioredis",
    isNotified: true,
    resends: "seen",
    async open(url, options) {
      const { Redis } = await import("ioredis");
      return openIoredis(new Redis(url, ioredisSettings(options)), options);
    },
  },
  {
    name: "ioredis5",
    isNotified: true,
    resends: "seen",
    async open(url, options) {
      const { Redis } = await import("ioredis5");
      return openIoredis(new Redis(url, ioredisSettings(options)), options);
    },
  },
  {
    name: "redis",
    isNotified: true,
    async open(url, options) {
      const { createClient } = await import("redis");
      return openNodeRedis(
        createClient(nodeRedisSettings(url, options)),
        options,
      );
    },
  },
  {
    name: "redis5",
    isNotified: true,
    async open(url, options) {
      const { createClient } = await import("redis5");
      return openNodeRedis(
        createClient(nodeRedisSettings(url, options)),
        options,
      );
    },
  },
  {
    name: "redis4",
    isNotified: true,
    async open(url, options) {
      const { createClient } = await import("redis4");
      return openNodeRedis(
        createClient(nodeRedisSettings(url, options)),
        options,
      );
    },
  },
  {
    name: "redis3",
    async open(url, { offline, connect } = {}) {
      const { createClient } = (await import("redis3")).default;
      const client: CallbackClient & {
        end(flush: boolean): void;
        on(event: string, listener: () => void): void;
      } = createClient({
        url,
        enable_offline_queue: offline !== "fail",
        retry_strategy: () => RETRY_MS,
      });
      client.on("error", () => {});
      const it = opened(client, () => client.end(true));
      const ready = new Promise<void>((done) => client.on("ready", done));
      if (connect ?? true) await closeOnFailure(ready, it);
      return it;
    },
  },
  {
    name: "redis pool",
    async open(url, options) {
      const { createClientPool } = await import("redis");
      return openNodeRedis(
        createClientPool(nodeRedisSettings(url, options)),
        options,
      );
    },
  },
  {
    name: "minimal",
    resends: "unseen",
    hidesEnd: true,
    async open(url, options) {
      const { Redis } = await import("ioredis");
      const inner = new Redis(url, ioredisSettings(options));
      const { close } = await openIoredis(inner, options);
      const client = fourMethods(inner);
      return await withNxChecked(
        opened(client, close),
        createMinimalAdapter(client),
        options,
      );
    },
  },
  {
    name: "upstash",
    resends: "unseen",
    async open(url, { offline, connect = true } = {}) {
      const { Redis } = await import("@upstash/redis");
      const { startUpstash } = await import("./upstash_server.ts");
      const server = await startUpstash(url);
      // A signal is the only way to close this client. An open client would retry its clean-ups for
      // a whole lease, on a port that a later test may be using by then.
      const closing = new AbortController();
      setMaxListeners(Infinity, closing.signal);
      const client = new Redis({
        url: server.url,
        token: server.token,
        enableTelemetry: false,
        signal: closing.signal,
        retry: {
          retries: offline === "fail" ? 0 : 200,
          backoff: () => RETRY_MS,
        },
      });
      const it = opened(client, () => {
        closing.abort();
        return server.stop();
      });
      if (connect) await closeOnFailure(server.connect(), it);
      return it;
    },
  },
  {
    name: "glide",
    async open(url, { offline } = {}) {
      const { GlideClient, Logger } = await import("@valkey/valkey-glide");
      // GLIDE would otherwise log every error reply.
      Logger.setLoggerConfig("off");
      const { hostname, port, password } = new URL(url);
      const client = await GlideClient.createClient({
        addresses: [{ host: hostname, port: Number(port) }],
        ...password && { credentials: { password } },
        requestTimeout: offline === "fail" ? 100 : 10_000,
        connectionBackoff: {
          numberOfRetries: 3,
          factor: RETRY_MS,
          exponentBase: 1,
        },
      });
      return opened(client, () => client.close());
    },
  },
  {
    name: "function",
    hidesEnd: true,
    async open(url, options) {
      const { createClient } = await import("redis");
      const inner = createClient(nodeRedisSettings(url, options));
      const { close } = await openNodeRedis(inner, options);
      const send: CommandFunction = (args) => inner.sendCommand(args);
      return await withNxChecked(
        opened(send, close),
        createUserFunctionAdapter(send),
        options,
      );
    },
  },
  // Only Bun has this client.
  ...process.versions.bun === undefined ? [] : [{
    name: "bun",
    isNotified: true,
    async open(url: string, { offline, connect = true }: OpenOptions = {}) {
      const { RedisClient } = await import("bun" as string);
      const client: BunClient & {
        connect(): Promise<void>;
        close(): void;
      } = new RedisClient(url, { enableOfflineQueue: offline !== "fail" });
      const it = opened(client, () => client.close());
      if (connect) await closeOnFailure(client.connect(), it);
      return it;
    },
  }],
  // The client that these imitate runs only under Deno.
  ...process.versions.deno === undefined ? [] : [
    {
      name: "deno-redis",
      resends: "seen" as const,
      givesUp: true,
      async open(
        url: string,
        { connect = true, ...options }: OpenOptions = {},
      ) {
        const settings = denoSettings(url, options);
        const client = connect
          ? await connectDenoRedis(settings)
          : createLazyClient(settings);
        return opened(client, () => client.close());
      },
    },
    {
      name: "deno-redis pool",
      resends: "unseen" as const,
      givesUp: true,
      hidesEnd: true,
      async open(url: string, options?: OpenOptions) {
        // A closed pool keeps reconnecting for its pending commands, unless `backoff` throws. They
        // could fail minutes later, and start clean-ups that outlast the test file.
        const closing = new AbortController();
        const backoff = () => {
          closing.signal.throwIfAborted();
          return RETRY_MS;
        };
        const client = await createPoolClient({
          connection: { ...denoSettings(url, options), backoff },
        });
        const it = opened(client, () => {
          closing.abort();
          client.close();
        });
        // The pool connects when it gets its first command.
        const { connect = true } = options ?? {};
        if (connect) await closeOnFailure(client.sendCommand("PING"), it);
        return it;
      },
    },
  ],
];

/**
 * The clients for all other suites. They cover both ways to send a command, a second major version,
 * and a client that can't subscribe. The full tier uses every client.
 */
export const clients: readonly ClientKind[] = isFull
  ? allClients
  : allClients.filter(({ name }) =>
    ["ioredis", "ioredis5", "redis", "upstash"].includes(name)
  );

const CLIENT_OF = { deno: "ioredis", bun: "bun", node: "redis" };

/** The clients for tests that run under every runtime: one for each, or all in the full tier. */
export const runtimeClients: readonly ClientKind[] = isFull
  ? allClients
  : allClients.filter(({ name }) => name === CLIENT_OF[runtime]);

/** The members that both versions of ioredis have. */
type AnyIoredis = IoredisClient & {
  readonly options: { commandTimeout?: number | undefined };
  connect(): Promise<unknown>;
  disconnect(): void;
  on(event: "error", listener: () => void): unknown;
};

/** The members that the clients and pools of all node-redis versions have. */
type AnyNodeRedis = NodeRedisClient & {
  connect(): Promise<unknown>;
  /** Older versions call this method `disconnect`. */
  destroy?(): unknown;
  disconnect?(): unknown;
  on(event: "error", listener: () => void): unknown;
};

function ioredisSettings(
  { offline, isOfflineQueueOff = false }: OpenOptions = {},
) {
  return {
    enableOfflineQueue: !isOfflineQueueOff,
    lazyConnect: true,
    retryStrategy: () => RETRY_MS,
    // A frozen server never confirms the disconnect, so don't wait long for that.
    disconnectTimeout: 100,
    ...offline === "fail"
      ? { enableOfflineQueue: false, maxRetriesPerRequest: 0 }
      // By default, ioredis gives up after 20 retries. They usually take 73 s, but ours are quick.
      : { maxRetriesPerRequest: null },
  };
}

/**
 * Spread this into the settings of node-redis to make them all look the same as JSON. Unless a
 * client's settings equal those of the previous client, node-redis builds a new class with every
 * Redis command, which takes longer than most of our tests.
 */
export const sameAsTheLast = { toJSON: () => "the same" } as const;

function nodeRedisSettings(url: string, { offline }: OpenOptions = {}) {
  return {
    ...sameAsTheLast,
    url,
    disableOfflineQueue: offline === "fail",
    socket: { reconnectStrategy: () => RETRY_MS },
  };
}

function denoSettings(
  url: string,
  { offline }: OpenOptions = {},
): ConnectOptions {
  const { hostname, port, password } = new URL(url);
  return {
    hostname,
    port: Number(port),
    backoff: () => RETRY_MS,
    ...password && { password },
    maxRetryCount: offline === "fail" ? 1 : 100,
  };
}

/** Wraps an ioredis client in an object with only the four methods of a minimal client. */
export function fourMethods(
  inner: Pick<Redis, "call" | "get" | "del" | "eval">,
): MinimalClient {
  return {
    set: (key: string, value: string, ...args: (string | number)[]) =>
      inner.call("SET", key, value, ...args),
    get: (key: string) => inner.get(key),
    del: (key: string) => inner.del(key),
    eval: (script: string, keyCount: number, ...args: string[]) =>
      inner.eval(script, keyCount, ...args),
  };
}

async function openIoredis(
  client: AnyIoredis,
  { connect = true, bareDuplicates, commandTimeout }: OpenOptions = {},
): Promise<OpenClient> {
  ignoreErrors(client, bareDuplicates);
  const it = opened(client, () => client.disconnect());
  if (connect) await closeOnFailure(client.connect(), it);
  // Set the timeout only now, because connecting may take longer than that on a busy machine.
  if (commandTimeout !== undefined) {
    client.options.commandTimeout = commandTimeout;
  }
  return it;
}

async function openNodeRedis(
  client: AnyNodeRedis,
  { connect = true, bareDuplicates }: OpenOptions = {},
): Promise<OpenClient> {
  ignoreErrors(client, bareDuplicates);
  const it = opened(client, () => {
    // node-redis throws if it is closed twice.
    if (client.isOpen) {
      return (client.destroy ?? client.disconnect)?.call(client);
    }
  });
  if (connect) await closeOnFailure(client.connect(), it);
  return it;
}

/** Adds an 'error' listener, without which a broken connection would end the process. */
function ignoreErrors(
  client: {
    on(event: "error", listener: () => void): unknown;
    duplicate?: unknown;
  },
  bareDuplicates = false,
): void {
  client.on("error", () => {});
  const { duplicate } = client;
  if (bareDuplicates || typeof duplicate !== "function") return;
  client.duplicate = (...args: unknown[]) => {
    const copy = duplicate.apply(client, args);
    ignoreErrors(copy);
    return copy;
  };
}

function opened(client: LockTarget, end: () => unknown): OpenClient {
  const close = async () => void await end();
  return { client, close, [Symbol.asyncDispose]: close };
}

/**
 * Runs the library's NX check on the client now, if it is connected. Otherwise, the commands of
 * that check would show up in the many tests that count requests.
 */
async function withNxChecked(
  it: OpenClient,
  adapter: RedisAdapter,
  { connect = true }: OpenOptions = {},
): Promise<OpenClient> {
  if (connect) {
    await new Probe(adapter).runNxCheckIfNeeded("first").catch(() => {});
  }
  return it;
}

async function closeOnFailure(
  connected: Promise<unknown>,
  it: OpenClient,
): Promise<void> {
  try {
    await connected;
  } catch (error) {
    await it.close();
    throw error;
  }
}
