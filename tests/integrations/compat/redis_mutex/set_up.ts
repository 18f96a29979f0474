/** The server and the helpers that the tests of `RedisMutex` share. */
import { Redis } from "ioredis";

import type { LockTarget } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import {
  RedisMutex,
  type RedisMutexLockOptions,
  type RetryOptions,
} from "@dreamer/utils/lock/redis-mutex";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import {
  after,
  before,
  test as watchedTest,
  timersEnd,
} from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

/** The server of the running test file. */
export let server: RedisServer;

/** Starts `server` before the tests of the calling file, and stops it after them. */
export function useServer(): void {
  before(async () => void (server = await startRedis()));
  after(async () => {
    await server.stop();
    await timersEnd();
  });
}

/** A test whose leftover timers are checked only at the end of its file. */
export function test(name: string, fn: () => unknown): void {
  const allowTimers = "a waiter stays subscribed for a second";
  watchedTest(name, fn, { allowTimers });
}

export type Options = Partial<RedisMutexLockOptions>;

/** The backend that a test runs on. */
export interface World {
  /** Creates a mutex. If it opens a connection, that is closed when the test ends. */
  mutex(options?: Options): RedisMutex;
  /** The same backend, for inspecting its locks. */
  on: LockTarget;
}

/** Fails immediately if the lock is taken. */
export const NO_RETRIES: RetryOptions = { retries: 0 };
/** Waits for longer than a test lasts. */
export const PATIENT: RetryOptions = { forever: true, maxRetryTime: 15_000 };

let serial = 0;
/** Returns an unused name that sorts after the earlier ones. */
export const newName = () => `resource-${String(++serial).padStart(4, "0")}`;

/** Registers a test twice: on a connection that the mutex opens, and on `memory()`. */
export function both(sentence: string, fn: (world: World) => unknown): void {
  test(`ioredis: ${sentence}`, () => overIoredis(fn));
  test(`memory: ${sentence}`, async () => {
    const on = memory();
    await fn({
      on,
      mutex: (options) => new RedisMutex({ client: on, ...options }),
    });
  });
}

export async function overIoredis(
  fn: (world: World) => unknown,
): Promise<void> {
  const on = new Redis(server.url);
  const opened: RedisMutex[] = [];
  const client = { host: server.host, port: server.port };
  try {
    await fn({
      on,
      mutex: (options) => {
        const mutex = new RedisMutex({ client, ...options });
        opened.push(mutex);
        return mutex;
      },
    });
  } finally {
    on.disconnect();
    await Promise.all(opened.map((mutex) => mutex.close()));
  }
}

/** Waits until `key` has `count` waiters. */
export const queued = (key: string, count: number, at = server) =>
  until(
    `the queue of ${key} has ${count} waiter(s)`,
    async () => await at.command("ZCARD", `{${key}}:line`) === count,
  );
