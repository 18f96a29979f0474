/**
 * Every supported client, opened over a real server: what the suites run
 * through. The packages are the real ones, each of its versions by its own name,
 * and loaded by who opens one: a second process needs no more than its own.
 */
import type { Redis } from "ioredis";
import { setMaxListeners } from "node:events";
import process from "node:process";

import type {
  BunClient,
  CallbackClient,
  CommandFunction,
  IoredisClient,
  LockTarget,
  MinimalClient,
  NodeRedisClient,
} from "@dreamer/utils/lock";
import { Probe } from "../../src/backends/redis/probes/probe.ts";
import { commandFunction } from "../../src/backends/redis/clients/command.ts";
import { minimal } from "../../src/backends/redis/clients/minimal.ts";
import type { RedisAdapter } from "../../src/backends/redis/clients/adapter.ts";
import {
  connect as connectDenoRedis,
  type ConnectOptions,
  createLazyClient,
  createPoolClient,
} from "./deno_redis.ts";
import { runtime } from "./process.ts";
import { isFull } from "./test.ts";

/** How a client is opened. */
export interface OpenOptions {
  /**
   * What a command does while the server is away: `queue`, the default of every
   * client, waits for it to come back; `fail` rejects at once.
   */
  offline?: "queue" | "fail";
  /** After how many milliseconds ioredis rejects a command, which it still sends. */
  commandTimeout?: number;
  /** Whether ioredis rejects at once what can't be written; it still sends again
   * what was written, and had no answer. */
  isOfflineQueueOff?: boolean;
  /**
   * Whether to connect, and wait until it has; true unless given. Without, it
   * is as it came from its constructor.
   */
  connect?: boolean;
  /**
   * Duplicates as they come. Otherwise each is given an 'error' listener, so
   * that a cut ends no process; whoever makes one ought to do that himself.
   */
  bareDuplicates?: boolean;
}

/** An open client. */
export interface OpenClient extends AsyncDisposable {
  /** What the library is given. */
  readonly client: LockTarget;
  /** Ends it at once; harmless the second time. */
  close(): Promise<void>;
}

/** One kind of client. */
export interface ClientKind {
  /** What it is called in the names of tests. */
  readonly name: string;
  /** Whether it can be called when a turn comes; else it has to ask. */
  readonly isCalled?: boolean;
  /**
   * Whether it sends again, by itself, what was left without an answer; and,
   * where it does, whether anybody can see that.
   */
  readonly resends?: "seen" | "unseen";
  /** Whether nobody can see that it was closed, if that can be done at all. */
  readonly hidesEnd?: boolean;
  /**
   * Whether it stays closed once it has tried often enough: then one that fails
   * at once (`offline`) never works again by itself.
   */
  readonly givesUp?: boolean;
  /** Opens one; rejects where it can't connect, having closed it again. */
  open(url: string, options?: OpenOptions): Promise<OpenClient>;
}

/** Between two tries to connect: a test has no time for the usual seconds. */
const RETRY_MS = 20;

/** All kinds of clients: for the suites that are about clients. */
export const allClients: readonly ClientKind[] = [
  {
    name: "ioredis",
    isCalled: true,
    resends: "seen",
    async open(url, options) {
      const { Redis } = await import("ioredis");
      return openIoredis(new Redis(url, ioredisSettings(options)), options);
    },
  },
  {
    name: "ioredis5",
    isCalled: true,
    resends: "seen",
    async open(url, options) {
      const { Redis } = await import("ioredis5");
      return openIoredis(new Redis(url, ioredisSettings(options)), options);
    },
  },
  {
    name: "redis",
    isCalled: true,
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
    isCalled: true,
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
    isCalled: true,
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
        minimal(client),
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
      // Its only way to be closed. Left open, it would go on with clean-ups for a
      // whole lease: during later tests, at a port that one of them may have by then.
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
      // It writes a line for each error reply.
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
        commandFunction(send),
        options,
      );
    },
  },
  // Nowhere else is there such a client.
  ...process.versions.bun === undefined ? [] : [{
    name: "bun",
    isCalled: true,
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
  // What this stands in for runs under Deno only.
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
        const client = await createPoolClient({
          connection: denoSettings(url, options),
        });
        const it = opened(client, () => client.close());
        // It connects at the first command.
        const { connect = true } = options ?? {};
        if (connect) await closeOnFailure(client.sendCommand("PING"), it);
        return it;
      },
    },
  ],
];

/**
 * Clients for all other suites: both ways to send a command, a second major
 * version, and one that cannot subscribe. Where TEST_FULL is set, all of them.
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

/** ioredis clients of both versions, as far as they are alike. */
type AnyIoredis = IoredisClient & {
  readonly options: { commandTimeout?: number | undefined };
  connect(): Promise<unknown>;
  disconnect(): void;
  on(event: "error", listener: () => void): unknown;
};

/** node-redis clients and pools of all versions, as far as they are alike. */
type AnyNodeRedis = NodeRedisClient & {
  connect(): Promise<unknown>;
  /** The one is the other's old name. */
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
    // A frozen server does not answer a goodbye either.
    disconnectTimeout: 100,
    ...offline === "fail"
      ? { enableOfflineQueue: false, maxRetriesPerRequest: 0 }
      // By default it gives up after 20 tries: 73 s, but not if they are quick.
      : { maxRetriesPerRequest: null },
  };
}

/**
 * For settings of node-redis: it builds a class of all the server's commands for
 * every client, which takes longer than most of our tests, unless the settings
 * of the last one were the same, as JSON.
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

/** What somebody's wrapper of an ioredis client may have, and no more. */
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
  // Once connected: on a busy machine that may take longer.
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
    // Closed twice, it throws.
    if (client.isOpen) {
      return (client.destroy ?? client.disconnect)?.call(client);
    }
  });
  if (connect) await closeOnFailure(client.connect(), it);
  return it;
}

/** Without a listener for 'error' a cut ends the process. */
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
 * The same once it has proven itself, if it can: later that would be among what
 * the wires of many tests count.
 */
async function withNxChecked(
  it: OpenClient,
  adapter: RedisAdapter,
  { connect = true }: OpenOptions = {},
): Promise<OpenClient> {
  if (connect) await new Probe(adapter).prove("first").catch(() => {});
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
