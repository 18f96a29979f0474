/**
 * Types for the packages that we measure, limited to the members that we call. The packages are
 * imported dynamically, so the benchmark type-checks without them being installed.
 */
import type { IoredisClient } from "../../src/backends/redis/clients/ioredis.ts";
import type {
  NodeRedisClient,
  NodeRedisEval,
} from "../../src/backends/redis/clients/node_redis.ts";
import type { Commands, Subscriber } from "./bare_queue.ts";

/** Imports a package. The type checker doesn't follow a name that is in a variable. */
export async function load<Package>(name: string): Promise<Package> {
  return await import(name);
}

/** A client of ioredis 6. */
export interface Ioredis extends IoredisClient, Commands, Subscriber {
  set(...args: (string | number)[]): Promise<unknown>;
  get(key: string): Promise<string | null>;
  del(...keys: string[]): Promise<unknown>;
  keys(pattern: string): Promise<string[]>;
  exists(...keys: string[]): Promise<number>;
  info(section: string): Promise<string>;
  config(command: "RESETSTAT"): Promise<unknown>;
  ping(): Promise<unknown>;
  quit(): Promise<unknown>;
  disconnect(): void;
}

/** The `sendCommand` method of a client, through which all its commands pass. */
export type Send = (this: unknown, command: unknown, more: unknown) => unknown;

export interface IoredisPackage {
  Redis: {
    new (url: string): Ioredis;
    readonly prototype: { sendCommand: Send };
  };
}

/** A client of node-redis 5 or 6. */
export interface NodeRedis extends NodeRedisClient {
  evalSha(sha: string, call: NodeRedisEval): Promise<unknown>;
  scriptLoad(lua: string): Promise<string>;
  keys(pattern: string): Promise<string[]>;
  on(event: "error", listener: () => void): unknown;
  connect(): Promise<unknown>;
  close(): Promise<unknown>;
  destroy(): void;
}

/** The package `redis`. */
export interface NodeRedisPackage {
  createClient(options: { url: string }): NodeRedis;
}

/** A lock of redis-semaphore. */
interface Mutex {
  readonly isAcquired: boolean;
  acquire(): Promise<void>;
  release(): Promise<void>;
}

export interface RedisSemaphorePackage {
  Mutex: new (client: Ioredis, key: string, options: object) => Mutex;
  Semaphore: new (
    client: Ioredis,
    key: string,
    limit: number,
    options: object,
  ) => Mutex;
  RedlockMutex: new (
    clients: readonly Ioredis[],
    key: string,
    options: object,
  ) => Mutex;
}

/** A lock of redlock-universal. */
interface UniversalLock {
  acquire(): Promise<unknown>;
  release(handle: unknown): Promise<boolean>;
  using<T>(routine: () => Promise<T>): Promise<T>;
}

export interface RedlockUniversalPackage {
  IoredisAdapter: new (client: Ioredis) => object;
  createLock(options: object): UniversalLock;
  createRedlock(options: object): UniversalLock;
}

export interface Redlock5Package {
  default: new (clients: readonly Ioredis[], options: object) => {
    on(event: "error", listener: () => void): unknown;
    acquire(keys: readonly string[], ttlMs: number): Promise<{
      release(): Promise<unknown>;
    }>;
    using<T>(
      keys: readonly string[],
      ttlMs: number,
      routine: () => Promise<T>,
    ): Promise<T>;
  };
}

export interface RedisKitPackage {
  Redlock: new (clients: readonly NodeRedis[], options: object) => {
    acquire(key: string, ttlMs: number): Promise<
      {
        release(): Promise<boolean>;
      } | null
    >;
    withLock<T>(
      key: string,
      ttlMs: number,
      fn: () => Promise<T>,
      options: object,
    ): Promise<T>;
  };
}

/** A response as @node-idempotency/core stores it. */
interface StoredResponse {
  body: string;
  additional: ResponseInit;
}

export interface IdempotencyPackage<Stored = StoredResponse> {
  Idempotency: new (storage: object, options: object) => {
    onRequest(request: object): Promise<Stored | undefined>;
    onResponse(request: object, response: Stored): Promise<void>;
  };
}

export interface IdempotencyStorage {
  readonly client: NodeRedisClient & {
    sendCommand(args: string[]): Promise<unknown>;
  };
  connect(): Promise<void>;
  disconnect(): Promise<void>;
}

export interface IdempotencyAdapterPackage {
  RedisStorageAdapter: new (options: { url: string }) => IdempotencyStorage;
}

export interface PowertoolsPackage {
  IdempotencyConfig: new (options: object) => object;
  makeIdempotent<T>(
    work: () => Promise<T>,
    options: object,
  ): (event: object) => Promise<T>;
}

export interface PowertoolsCachePackage {
  CachePersistenceLayer: new (options: { client: object }) => object;
}

export interface PgPool {
  readonly totalCount: number;
  query(
    sql: string,
    values?: unknown[],
  ): Promise<{ rows: Record<string, unknown>[]; rowCount: number | null }>;
  connect(): Promise<{ query(sql: string): Promise<unknown>; release(): void }>;
  end(): Promise<void>;
}

export interface PgPackage {
  default: { Pool: new (options: object) => PgPool };
}

export interface Esbuild {
  build(options: object): Promise<{ outputFiles?: { contents: Uint8Array }[] }>;
  stop(): Promise<void>;
}

/** Connects a node-redis client. `name` selects the package, and with it the version. */
export async function openNodeRedis(
  name: string,
  url: string,
): Promise<NodeRedis> {
  const { createClient } = await load<NodeRedisPackage>(name);
  const client = createClient({ url });
  // Without a listener, a broken connection crashes the process before it can report why.
  client.on("error", () => {});
  await client.connect();
  return client;
}
