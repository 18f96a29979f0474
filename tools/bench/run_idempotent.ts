/** Compares `runIdempotent()` with two other libraries and the bare commands, all on node-redis 4. */
import { countRoundTrips } from "../../tests/support/network/round_trips.ts";
import { startRedis } from "../../tests/support/redis/server.ts";
import { medianOf, type Report, type Settings, takeTurns } from "./harness.ts";
import { runIdempotent } from "./ours.ts";
import {
  type IdempotencyAdapterPackage,
  type IdempotencyPackage,
  type IdempotencyStorage,
  load,
  type PowertoolsCachePackage,
  type PowertoolsPackage,
} from "./packages.ts";

const CONCURRENT = 64;
/** For how many seconds a result is kept, so that a run doesn't fill the server. */
const KEEP = 60;
const POWERTOOLS = "@aws-lambda-powertools/idempotency";

interface Receipt {
  paid: number;
}

/** Runs `work` once for `key`, and returns its result. */
type Call = (key: string) => Promise<Receipt>;

/** Prepares a library on a connection. */
type Subject = (storage: IdempotencyStorage) => Call | Promise<Call>;

const payload = { amount: 30 };
let runs = 0;

function work(): Promise<Receipt> {
  runs++;
  return Promise.resolve({ paid: payload.amount });
}

const SUBJECTS: Record<string, Subject> = {
  bare: ({ client }) => async (key) => {
    const stored = await client.sendCommand([
      "SET",
      key,
      "running",
      "NX",
      "GET",
      "EX",
      "30",
    ]);
    if (stored !== null) return JSON.parse(String(stored));
    const receipt = await work();
    await client.sendCommand([
      "SET",
      key,
      JSON.stringify(receipt),
      "EX",
      `${KEEP}`,
    ]);
    return receipt;
  },

  ours: ({ client }) => (key) =>
    runIdempotent(client, work, { caller: "ann", key, payload, keep: KEEP }),

  async "@node-idempotency/core"(storage) {
    const { Idempotency } = await load<IdempotencyPackage<{ body: Receipt }>>(
      "@node-idempotency/core",
    );
    const idempotency = new Idempotency(storage, { cacheTTLMS: KEEP * 1_000 });
    return async (key) => {
      const headers = { "idempotency-key": key };
      const request = { method: "POST", path: "/", headers, body: payload };
      const stored = await idempotency.onRequest(request);
      if (stored !== undefined) return stored.body;
      const body = await work();
      await idempotency.onResponse(request, { body });
      return body;
    };
  },

  // It compares no payloads here, because its cache layer doesn't store their hash with a result.
  async Powertools({ client }) {
    const { IdempotencyConfig, makeIdempotent } = await load<PowertoolsPackage>(
      POWERTOOLS,
    );
    const { CachePersistenceLayer } = await load<PowertoolsCachePackage>(
      `${POWERTOOLS}/cache`,
    );
    const run = makeIdempotent(work, {
      persistenceStore: new CachePersistenceLayer({ client }),
      keyPrefix: "pay",
      config: new IdempotencyConfig({
        eventKeyJmesPath: "key",
        expiresAfterSeconds: KEEP,
        lambdaContext: { getRemainingTimeInMillis: () => 30_000 },
      }),
    });
    return (key) => run({ key, payload });
  },
};

export async function idempotentWork(
  { url, quick }: Settings,
): Promise<Report> {
  const [rounds, count] = quick ? [1, 640] : [9, 3_200];
  await using storage = await openStorage(url);
  const subjects = Object.entries(SUBJECTS);
  const calls = await Promise.all(
    subjects.map(([, subject]) => subject(storage)),
  );
  const measured = await takeTurns(calls, rounds, async (call) => {
    const keys = Array.from({ length: count }, () => crypto.randomUUID());
    return {
      first: await rateOf(call, keys, count),
      replay: await rateOf(call, keys, 0),
    };
  });
  const rows = await Promise.all(
    subjects.map(async ([name, subject], index) => ({
      lock: name,
      "first runs/s": medianOf(measured[index], "first"),
      "replays/s": medianOf(measured[index], "replay"),
      ...await roundTripsOf(subject),
    })),
  );
  const title =
    `${CONCURRENT} concurrent idempotent calls; medians of ${rounds} rounds of ${count} calls`;
  return { name: "run_idempotent", title, rows };
}

/** Makes one call with each key. Throws unless all succeed, and the work runs `expected` times. */
async function rateOf(
  call: Call,
  keys: string[],
  expected: number,
): Promise<number> {
  const [startedAt, runsBefore] = [performance.now(), runs];
  const remaining = keys.values();
  await Promise.all(Array.from({ length: CONCURRENT }, async () => {
    for (const key of remaining) {
      const { paid } = await call(key);
      if (paid !== payload.amount) throw new Error(`A call has paid ${paid}`);
    }
  }));
  if (runs - runsBefore !== expected) {
    throw new Error(`The work ran ${runs - runsBefore} times, not ${expected}`);
  }
  return keys.length / (performance.now() - startedAt) * 1_000;
}

/** Counts the round trips of a warm client. It starts a server, because the proxy needs a local one. */
async function roundTripsOf(subject: Subject): Promise<Record<string, number>> {
  await using server = await startRedis();
  await using proxy = await countRoundTrips(server.url);
  await using storage = await openStorage(proxy.url);
  const call = await subject(storage);
  const count = async (key: string) => {
    const before = proxy.count;
    await call(key);
    return proxy.count - before;
  };
  await call("warm-up");
  return {
    "first runs, round trips": await count("k"),
    "replays, round trips": await count("k"),
  };
}

/** Connects through the adapter of @node-idempotency/core, which insists on its own client. */
async function openStorage(
  url: string,
): Promise<IdempotencyStorage & AsyncDisposable> {
  const { RedisStorageAdapter } = await load<IdempotencyAdapterPackage>(
    "@node-idempotency/storage-adapter-redis",
  );
  const storage = new RedisStorageAdapter({ url });
  await storage.connect();
  return Object.assign(storage, {
    [Symbol.asyncDispose]: () => storage.disconnect(),
  });
}
