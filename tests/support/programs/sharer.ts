/**
 * A process of `permits_soak_test.ts`, which may kill it at any time. Its callers keep acquiring
 * the same key as an exclusive, shared or counted lock.
 */
import { Redis } from "ioredis";
import process from "node:process";

import {
  acquireLock,
  type DistributedLock,
  LockNotAcquiredError,
  type LockOptions,
} from "@dreamer/utils/lock";
import { args, say } from "../child.ts";
import { clients } from "../clients.ts";
import { seededRandom } from "../random.ts";

const PERMITS = 3;
const KINDS: Readonly<Record<string, LockOptions>> = {
  exclusive: {},
  shared: { shared: true },
  counted: { permits: PERMITS },
};

/**
 * Records a holder until its lease expires by the machine's clock, and returns the number of
 * holders of each kind.
 */
const ENTER = `local counts = {}
for i, kind in ipairs(KEYS) do
  redis.call("ZREMRANGEBYSCORE", kind, "-inf", ARGV[4])
  if kind == ARGV[1] then redis.call("ZADD", kind, ARGV[3], ARGV[2]) end
  counts[i] = redis.call("ZCARD", kind)
end
redis.call("INCR", "served")
return counts`;

const [url, ledgerUrl, seed, count, seconds] = args;
const random = seededRandom(Number(seed));
const ledger = new Redis(ledgerUrl);
const it = await clients[Number(seed) % clients.length].open(url);
const endsAt = performance.now() + Number(seconds) * 1_000;
const problems: string[] = [];

async function hold(kind: string, lock: DistributedLock): Promise<void> {
  const now = Date.now();
  const until = Math.floor(now + lock.remainingMs);
  const names = Object.keys(KINDS);
  const counts = await ledger.eval(
    ENTER,
    names.length,
    ...names,
    ...[kind, lock.owner, until, now],
  ) as number[];
  const [exclusive, shared, counted] = counts;
  const isCrowded = exclusive > 1 || exclusive === 1 && shared + counted > 0 ||
    counted > PERMITS;
  if (isCrowded && lock.isAcquired()) {
    problems.push(
      `The lock had ${exclusive} exclusive, ${shared} shared and ${counted} counted holders`,
    );
  }
  await new Promise((done) => setTimeout(done, random() * 8));
  await ledger.zrem(kind, lock.owner);
}

async function runClient(): Promise<void> {
  // Hold the lock at least twice, however slow the machine is.
  for (let served = 0; served < 2 || performance.now() < endsAt;) {
    const kind = Object.keys(KINDS)[Math.floor(random() * 3)];
    const end = new AbortController();
    const timer = random() < 0.2
      ? setTimeout(() => end.abort("enough"), random() * 50)
      : undefined;
    try {
      const lock = await acquireLock(it.client, "shared", {
        ...KINDS[kind],
        ttl: 2,
        waitMs: 30_000,
        signal: end.signal,
        fencing: random() < 0.3,
        throwOnFail: true,
      });
      await hold(kind, lock);
      served++;
      // Occasionally skip the release, so that the lease has to expire.
      if (random() > 0.001) await lock.release();
    } catch (error) {
      if (error === "enough") continue;
      problems.push(
        error instanceof LockNotAcquiredError
          ? `A caller waited 30 s for the ${kind} lock, and did not get it`
          : String(error),
      );
      return;
    } finally {
      clearTimeout(timer);
    }
  }
}

say({ type: "ready" });
await Promise.all(Array.from({ length: Number(count) }, runClient));
ledger.disconnect();
await it.close();
say({ type: "done", strange: problems });
process.stdin.destroy();
