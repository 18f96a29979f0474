/** Adapts this library to the comparison, on both backends. */
import {
  inspectLock,
  type LockTarget,
  redlock,
  withLock,
} from "../../../../mod.ts";
import { postgres } from "../../../../src/addons/postgres/mod.ts";
import { openIoredis, openPool } from "../../servers/clients.ts";
import type { Library, WithLock } from "./library.ts";

const CALL = "`withLock(…, { ttl, waitMs, signal, fencing: true })`, " +
  "`lock.signal.aborted`";

/** This library on Redis. */
export const ours: Library = {
  packages: ["ioredis"],
  usage: `${CALL}; over \`redlock([…])\` for several servers`,
  canCancel: true,
  connect: (urls) => Promise.resolve(lockOn(urls.map(openIoredis))),
};

/** This library on PostgreSQL. */
export const oursOnPostgres: Library = {
  packages: ["pg"],
  usage: "the same, over `postgres(pool)`; standbys are synchronous",
  server: "postgres",
  canCancel: true,
  async connect(urls) {
    const pools = urls.map(openPool);
    // Connect in advance, as the Redis clients do by themselves.
    await Promise.all(pools.map((pool) => pool.query("SELECT 1")));
    const all = pools.map((pool) => postgres(pool));
    // Install the schema now, because that can take longer than a quorum waits for a server.
    if (all.length > 1) {
      await Promise.all(all.map((on) => inspectLock(on, "-")));
    }
    return lockOn(all);
  },
};

function lockOn(all: readonly LockTarget[]): WithLock {
  const on = all.length === 1 ? all[0] : redlock(all);
  return ({ key, leaseMs, waitMs, signal }, work) =>
    withLock(
      on,
      key,
      (lock) =>
        work({
          isHeld: () => !lock.signal.aborted,
          token: lock.fencingToken,
        }),
      { ttl: leaseMs / 1_000, waitMs, signal, fencing: true },
    );
}
