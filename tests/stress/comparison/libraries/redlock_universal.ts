/** Adapts redlock-universal, through the `using()` method that it recommends. */
import type { Redis } from "ioredis";

import { load, openIoredis } from "../../servers/clients.ts";
import type { Library } from "./library.ts";

interface Lock {
  using(work: (signal: AbortSignal) => Promise<void>): Promise<void>;
}

interface Package {
  IoredisAdapter: new (client: Redis) => object;
  createLock(options: object): Lock;
  createRedlock(options: object): Lock;
}

export const redlockUniversal: Library = {
  packages: ["redlock-universal", "ioredis"],
  usage: "`createLock({ adapter, key, ttl, retryAttempts }).using(…)`, " +
    "`signal.aborted`; `createRedlock` for several servers",
  async connect(urls) {
    const { IoredisAdapter, createLock, createRedlock } = await load<Package>(
      "redlock-universal",
    );
    const adapters = urls.map((url) => new IoredisAdapter(openIoredis(url)));
    return ({ key, leaseMs: ttl, waitMs }, work) => {
      // The library waits 100 ms between attempts, or 200 ms with several servers.
      const lock = adapters.length === 1
        ? createLock({
          adapter: adapters[0],
          key,
          ttl,
          retryAttempts: Math.ceil(waitMs / 100),
        })
        : createRedlock({
          adapters,
          key,
          ttl,
          retryAttempts: Math.ceil(waitMs / 200),
        });
      return lock.using((signal) => work({ isHeld: () => !signal.aborted }));
    };
  },
};
