/** Adapts redlock 5, through its `using()` method. */
import type { Redis } from "ioredis";

import { load, openIoredis } from "../../servers/clients.ts";
import type { Library } from "./library.ts";

interface Package {
  default: new (clients: readonly Redis[], settings: object) => {
    on(event: "error", listener: () => void): unknown;
    using(
      keys: readonly string[],
      leaseMs: number,
      work: (signal: AbortSignal) => Promise<void>,
    ): Promise<void>;
  };
}

export const redlock: Library = {
  packages: ["redlock", "ioredis"],
  usage:
    "`redlock.using(…)`, `signal.aborted`; `retryCount` by the time to wait",
  async connect(urls) {
    const { default: Redlock } = await load<Package>("redlock");
    const clients = urls.map(openIoredis);
    return ({ key, leaseMs, waitMs }, work) => {
      // The library waits 200 ms on average between attempts.
      const redlock = new Redlock(clients, {
        retryCount: Math.ceil(waitMs / 200),
      });
      redlock.on("error", () => {});
      return redlock.using(
        [key],
        leaseMs,
        (signal) => work({ isHeld: () => !signal.aborted }),
      );
    };
  },
};
