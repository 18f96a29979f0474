/** Adapts redis-semaphore, following its "example with lost lock handling". */
import type { Redis } from "ioredis";

import { load, openIoredis } from "../../servers/clients.ts";
import type { Library } from "./library.ts";

interface Mutex {
  readonly isAcquired: boolean;
  acquire(signal: AbortSignal): Promise<void>;
  release(): Promise<void>;
}

interface Package {
  Mutex: new (client: Redis, key: string, options: object) => Mutex;
  RedlockMutex: new (
    clients: readonly Redis[],
    key: string,
    options: object,
  ) => Mutex;
}

export const redisSemaphore: Library = {
  packages: ["redis-semaphore", "ioredis"],
  usage: "`new Mutex(…, { lockTimeout, acquireTimeout, onLockLost })`, " +
    "`mutex.isAcquired`; `RedlockMutex` for several servers",
  canCancel: true,
  async connect(urls) {
    const { Mutex, RedlockMutex } = await load<Package>("redis-semaphore");
    const clients = urls.map(openIoredis);
    return async ({ key, leaseMs, waitMs, signal }, work) => {
      const options = {
        lockTimeout: leaseMs,
        acquireTimeout: waitMs,
        onLockLost: () => {},
      };
      const mutex = clients.length === 1
        ? new Mutex(clients[0], key, options)
        : new RedlockMutex(clients, key, options);
      await mutex.acquire(signal);
      try {
        await work({ isHeld: () => mutex.isAcquired });
      } finally {
        await mutex.release();
      }
    };
  },
};
