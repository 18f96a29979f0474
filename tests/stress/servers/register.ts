/**
 * The register is the resource that the locks protect. It has its own server, which no fault
 * affects. Every holder writes to it every 10 ms, so it reveals overlapping holders whatever their
 * library reports.
 */
import { Redis } from "ioredis";

/** What a holder writes. */
export interface Entry {
  /** Identifies the hold, which lasts from one acquisition to its release. */
  readonly hold: string;
  /** When the writer started to check its lock, in ms on the register's clock. */
  readonly at: number;
  /** The fencing token, if the lock has one. */
  readonly token?: number | undefined;
}

/** A write that the register has recorded. */
export interface Write extends Entry {
  /** Whether the register refused the write, because it had already seen a greater token. */
  readonly isRefused: boolean;
}

/** An open register. */
export interface Register<T extends Entry = Entry> {
  /** Returns the time on the register's clock in ms, without a round trip. */
  now(): number;
  /** Returns how far this machine's clock was stepped since the register was opened, in ms. */
  clockSetMs(): Promise<number>;
  /** Writes as a holder of `key`. */
  write(key: string, entry: T): Promise<void>;
  /** All writes for `key`, in the order in which they arrived. */
  read(key: string): Promise<(T & Write)[]>;
  close(): void;
}

/** The prefix that marks a refused write. */
const REFUSED = "refused ";

const WRITE = `local greatest = tonumber(redis.call("GET", KEYS[2]) or "0")
local token = tonumber(ARGV[1])
if token ~= nil and token < greatest then
  redis.call("RPUSH", KEYS[1], "${REFUSED}" .. ARGV[2])
  return
end
if token ~= nil then redis.call("SET", KEYS[2], ARGV[1]) end
redis.call("RPUSH", KEYS[1], ARGV[2])`;

/** Opens the register on the server at `url`. */
export async function openRegister<T extends Entry = Entry>(
  url: string,
): Promise<Register<T>> {
  const redis = new Redis(url);
  const offset = await clockOffset(redis);
  const now = () => performance.now() + offset;
  return {
    now,
    clockSetMs: async () => await clockOffset(redis) - offset,
    async write(key, entry) {
      const names = [`${key}:writes`, `${key}:token`];
      const token = entry.token ?? "none";
      await redis.eval(WRITE, 2, ...names, token, JSON.stringify(entry));
    },
    async read(key) {
      const writes = await redis.lrange(`${key}:writes`, 0, -1);
      return writes.map((write) => {
        const isRefused = write.startsWith(REFUSED);
        const entry = isRefused ? write.slice(REFUSED.length) : write;
        return { ...JSON.parse(entry), isRefused };
      });
    },
    close: () => redis.disconnect(),
  };
}

/**
 * Returns what to add to `performance.now()` to get the server's time. It uses the fastest of
 * several round trips, which is accurate to a fraction of a millisecond.
 */
async function clockOffset(redis: Redis): Promise<number> {
  let best = { offset: 0, tookMs: Infinity };
  for (let i = 0; i < 20; i++) {
    const sentAt = performance.now();
    const [seconds, micros] = (await redis.time()).map(Number);
    const tookMs = performance.now() - sentAt;
    if (tookMs >= best.tookMs) continue;
    const serverMs = seconds * 1_000 + micros / 1_000;
    best = { offset: serverMs - sentAt - tookMs / 2, tookMs };
  }
  return best.offset;
}
