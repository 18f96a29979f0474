/**
 * Measures the time to acquire and release several keys together. The baseline acquires all or
 * none of them with one script, and releases them with another.
 */
import {
  type Cell,
  inRounds,
  quantile,
  type Report,
  type Settings,
} from "./harness.ts";
import { acquireLock } from "./ours.ts";
import {
  type Ioredis,
  type IoredisPackage,
  load,
  type Redlock5Package,
} from "./packages.ts";

const SIZES = [1, 2, 5, 20];
const TTL_MS = 10_000;

/** One way to lock several keys together. */
interface Subject {
  readonly name: string;
  hold(): Promise<void>;
}

export async function several({ url, quick }: Settings): Promise<Report> {
  const rounds = quick ? 7 : 61;
  const cycles = 100;
  const { Redis } = await load<IoredisPackage>("ioredis");
  const client = new Redis(url);
  const rows: Record<string, Cell>[] = [];
  try {
    for (const size of SIZES) {
      const keysOf = (name: string) =>
        Array.from({ length: size }, (_, i) => `bench:several:${name}:${i}`);
      const subjects: Subject[] = [
        { name: "bare", hold: await bare(client, keysOf("bare")) },
        { name: "ours", hold: ours(client, keysOf("ours")) },
        { name: "redlock 5", hold: await redlock5(client, keysOf("5")) },
      ];
      const measure = ({ hold }: Subject) => medianLatency(hold, cycles);
      for (const { hold } of subjects) await medianLatency(hold, 10 * cycles);
      const outcomes = await inRounds(subjects, rounds, measure);
      outcomes.forEach(({ ratio, absolute }, i) =>
        rows.push({
          keys: size,
          lock: subjects[i].name,
          "relative to bare": i === 0 ? 1 : ratio,
          "µs": absolute.median,
        })
      );
    }
  } finally {
    client.disconnect();
  }
  const title = "Several keys: time to acquire and release them all, lower " +
    `is better; median (quartiles) of ${rounds} rounds of ${cycles} locks`;
  return { name: "several", title, rows };
}

/** Returns the median time to acquire and release the keys, in microseconds. */
async function medianLatency(
  hold: () => Promise<void>,
  cycles: number,
): Promise<number> {
  const durations: number[] = [];
  for (let i = 0; i < cycles; i++) {
    const startedAt = performance.now();
    await hold();
    durations.push((performance.now() - startedAt) * 1000);
  }
  return quantile(durations, 0.5);
}

function assertHeld(isHeld: boolean): void {
  if (!isHeld) throw new Error("The locks were not acquired, or were lost");
}

const ACQUIRE = `for _, key in ipairs(KEYS) do
  if redis.call("EXISTS", key) == 1 then return 0 end
end
for _, key in ipairs(KEYS) do redis.call("SET", key, ARGV[1], "PX", ARGV[2]) end
return 1`;

const RELEASE = `local freed = 0
for _, key in ipairs(KEYS) do
  if redis.call("GET", key) == ARGV[1] then
    freed = freed + redis.call("DEL", key)
  end
end
return freed`;

async function bare(
  client: Ioredis,
  keys: readonly string[],
): Promise<Subject["hold"]> {
  const acquire = String(await client.script("LOAD", ACQUIRE));
  const release = String(await client.script("LOAD", RELEASE));
  const { length } = keys;
  return async () => {
    const owner = crypto.randomUUID();
    assertHeld(
      await client.evalsha(acquire, length, ...keys, owner, TTL_MS) === 1,
    );
    assertHeld(
      await client.evalsha(release, length, ...keys, owner) === length,
    );
  };
}

function ours(client: Ioredis, keys: readonly string[]): Subject["hold"] {
  const options = { ttl: TTL_MS / 1000 };
  return async () => {
    const lock = await acquireLock(client, keys, options);
    assertHeld(await lock.release());
  };
}

async function redlock5(
  client: Ioredis,
  keys: readonly string[],
): Promise<Subject["hold"]> {
  const { default: Redlock } = await load<Redlock5Package>("redlock");
  const redlock = new Redlock([client], {
    retryCount: 0,
    automaticExtensionThreshold: 0,
  });
  return async () => {
    const lock = await redlock.acquire(keys, TTL_MS);
    await lock.release();
  };
}
