/** A plain `SET NX PX` lock, with optional flaws that the scenarios and the checker must detect. */
import { openIoredis } from "../../servers/clients.ts";
import type { Library } from "./library.ts";

/** The flaws to plant. */
export interface Flaw {
  /** The release deletes the key, whoever owns it. */
  readonly noOwnerCheck?: boolean;
  /** The key never expires, so a dead holder keeps the lock. */
  readonly noExpiry?: boolean;
  /** The holder never checks how much of its lease is left. */
  readonly noClock?: boolean;
}

const RELEASE = `if redis.call("GET", KEYS[1]) == ARGV[1] then
  return redis.call("DEL", KEYS[1])
end
return 0`;

/** Returns a lock that polls every 20 ms and is never renewed. */
export function simpleLock(flaw: Flaw = {}): Library {
  return {
    packages: ["ioredis"],
    usage: "`SET NX PX`",
    connect([url]) {
      const client = openIoredis(url);
      return Promise.resolve(async ({ key, leaseMs, waitMs }, work) => {
        const owner = crypto.randomUUID();
        const deadline = performance.now() + waitMs;
        let sentAt: number;
        for (;;) {
          sentAt = performance.now();
          const reply = flaw.noExpiry
            ? await client.set(key, owner, "NX")
            : await client.set(key, owner, "PX", leaseMs, "NX");
          if (reply === "OK") break;
          if (sentAt > deadline) throw new Error("Not acquired");
          await new Promise((done) => setTimeout(done, 20));
        }
        const isHeld = () =>
          flaw.noClock === true || performance.now() < sentAt + leaseMs * 0.95;
        try {
          await work({ isHeld });
        } finally {
          await (flaw.noOwnerCheck
            ? client.del(key)
            : client.eval(RELEASE, 1, key, owner));
        }
      });
    },
  };
}
