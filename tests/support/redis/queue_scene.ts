/** Sets up a server, clients and waiters for tests of the queue under faults. */
import {
  acquireLock,
  type DistributedLock,
  type LockOptions,
  type LockTarget,
} from "@dreamer/utils/lock";
import { type ClientKind, clients } from "./clients.ts";
import { type Script, spawnScript } from "../processes/process.ts";
import { type Proxy, startProxy } from "../network/proxy.ts";
import { type RedisServer, startRedis } from "./server.ts";
import { until } from "../time/until.ts";

const WAITER = new URL("../programs/waiter.ts", import.meta.url);
const PATIENT: LockOptions = { ttl: 30, waitMs: 25_000, localTurns: 0 };
/** This is shorter than the lease, so that a test can't pass because the lease expired. */
const LIMIT_MS = 20_000;

/** The latest versions of the clients that can subscribe. */
export const subscribingClients = clients.filter(({ name }) =>
  ["ioredis", "redis", "bun"].includes(name)
);

/** A server for one test. Whatever the scene opens is closed with it. */
export interface Scene extends AsyncDisposable {
  readonly server: RedisServer;
  readonly key: string;
  open(url?: string): Promise<LockTarget>;
  /** Opens a client whose subscription connects to another port than its commands. */
  openSubscribingAt(port: number): Promise<LockTarget>;
  /** Starts another process with a client of the same kind. */
  spawn(): Promise<Script>;
  proxy(): Promise<Proxy>;
}

interface Duplicable {
  duplicate(overrides: object): unknown;
}

/** Starts a scene whose clients are of this kind. */
export async function openScene(kind: ClientKind): Promise<Scene> {
  const closing = new AsyncDisposableStack();
  const server = closing.use(await startRedis());
  const open = async (url = server.url) =>
    closing.use(await kind.open(url)).client;
  return {
    server,
    key: "queued",
    open,
    async openSubscribingAt(port) {
      const client = await open() as LockTarget & Duplicable;
      const { duplicate } = client;
      const url = `redis://127.0.0.1:${port}`;
      client.duplicate = (overrides: object) =>
        kind.name === "bun"
          ? kind.open(url).then((it) => it.client)
          // ioredis reads the port, and node-redis reads the URL.
          : duplicate.call(client, { ...overrides, port, url });
      return client;
    },
    async spawn() {
      const script = closing.use(spawnScript(WAITER, [kind.name, server.url]));
      await script.next("ready");
      return script;
    },
    proxy: async () => closing.use(await startProxy(server.port)),
    [Symbol.asyncDispose]: () => closing[Symbol.asyncDispose](),
  };
}

/** Waits for `key` in this process. */
export function startWaiting(
  on: LockTarget,
  key: string,
  options: LockOptions = {},
) {
  const waiting = acquireLock(on, key, {
    ...PATIENT,
    ...options,
    throwOnFail: true,
  });
  // The test may fail before it awaits this promise.
  waiting.catch(() => {});
  return waiting;
}

/** Makes another process wait for `key`. */
export function waitInProcess(
  script: Script,
  key: string,
  options: LockOptions = {},
) {
  script.send({
    do: "acquire",
    id: "it",
    key,
    options: { ...PATIENT, ...options },
  });
}

/** Returns a waiter's lock, and fails if the waiter needs a whole lease to get it. */
export async function served(
  waiting: Promise<DistributedLock>,
): Promise<DistributedLock> {
  let limit: ReturnType<typeof setTimeout> | undefined;
  const late = new Promise<never>((_, reject) => {
    const error = new Error(
      `The waiter did not get the lock within ${LIMIT_MS} ms`,
    );
    limit = setTimeout(() => reject(error), LIMIT_MS);
  });
  try {
    const lock = await Promise.race([waiting, late]);
    lock.assertHeld();
    return lock;
  } finally {
    clearTimeout(limit);
  }
}

/** Waits until the lock has neither a holder nor a queue. */
export function untilGone(server: RedisServer, key: string) {
  return until(
    `${key} has neither a holder nor a queue`,
    async () => await server.command("EXISTS", key, `{${key}}:line`) === 0,
    LIMIT_MS,
  );
}

/** Waits until `owner` no longer holds the lock. */
export function untilOwnerChanges(
  server: RedisServer,
  key: string,
  owner: unknown,
) {
  return until(
    `the owner of ${key} has changed`,
    async () => await server.command("GET", key) !== owner,
  );
}
