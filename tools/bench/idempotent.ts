/** Measures how many first requests and replays a handler with idempotency keys serves per second. */
import { medianOf, type Report, type Settings, takeTurns } from "./harness.ts";
import { idempotent } from "./ours.ts";
import {
  type IdempotencyAdapterPackage,
  type IdempotencyPackage,
  type IoredisPackage,
  load,
} from "./packages.ts";

const CONCURRENT = 64;
/** For how long both libraries keep a response, so that a run doesn't fill the server. */
const KEEP_MS = 60_000;

type Handler = (request: Request) => Promise<Response>;

/** A library that wraps the handler. */
interface Subject {
  readonly name: string;
  readonly handle: Handler;
  close(): unknown;
}

let runs = 0;

async function pay(request: Request): Promise<Response> {
  runs++;
  return Response.json({ order: await request.json() }, { status: 201 });
}

export async function idempotencyKeys(
  { url, quick }: Settings,
): Promise<Report> {
  const [rounds, requests] = quick ? [1, 640] : [9, 3_200];
  const subjects = [await ours(url), await nodeIdempotency(url)];
  try {
    const measured = await takeTurns(subjects, rounds, async ({ handle }) => {
      const keys = Array.from({ length: requests }, () => crypto.randomUUID());
      return {
        first: await rateOf(handle, keys, requests),
        replay: await rateOf(handle, keys, 0),
      };
    });
    const rows = subjects.map(({ name }, index) => ({
      lock: name,
      "first requests/s": medianOf(measured[index], "first"),
      "replays/s": medianOf(measured[index], "replay"),
    }));
    const title = `${CONCURRENT} concurrent requests with idempotency keys; ` +
      `medians of ${rounds} rounds of ${requests} requests`;
    return { name: "idempotent", title, rows };
  } finally {
    for (const subject of subjects) await subject.close();
  }
}

/** Sends one request with each key. Throws unless all succeed, and the handler runs `expected` times. */
async function rateOf(
  handle: Handler,
  keys: string[],
  expected: number,
): Promise<number> {
  const [startedAt, runsBefore] = [performance.now(), runs];
  const remaining = keys.values();
  await Promise.all(Array.from({ length: CONCURRENT }, async () => {
    for (const key of remaining) {
      const headers = { "Idempotency-Key": key };
      const init = { method: "POST", body: '{"amount":30}', headers };
      const response = await handle(new Request("http://localhost/pay", init));
      const { order } = await response.json();
      if (order?.amount !== 30) throw new Error(`Got ${response.status}`);
    }
  }));
  const seconds = (performance.now() - startedAt) / 1_000;
  if (runs - runsBefore !== expected) {
    throw new Error(
      `The handler ran ${runs - runsBefore} times, not ${expected}`,
    );
  }
  return keys.length / seconds;
}

async function ours(url: string): Promise<Subject> {
  const { Redis } = await load<IoredisPackage>("ioredis");
  const client = new Redis(url);
  const options = { caller: () => "ann", keep: KEEP_MS / 1_000 };
  return {
    name: "ours",
    handle: idempotent(client, pay, options),
    close: () => client.quit(),
  };
}

/** That library takes parsed requests, so this wraps it for a `Request` and a `Response`. */
async function nodeIdempotency(url: string): Promise<Subject> {
  const name = "@node-idempotency/core";
  const { Idempotency } = await load<IdempotencyPackage>(name);
  const { RedisStorageAdapter } = await load<IdempotencyAdapterPackage>(
    "@node-idempotency/storage-adapter-redis",
  );
  const storage = new RedisStorageAdapter({ url });
  await storage.connect();
  const idempotency = new Idempotency(storage, { cacheTTLMS: KEEP_MS });
  const handle: Handler = async (request) => {
    const parsed = {
      method: request.method,
      path: new URL(request.url).pathname,
      headers: Object.fromEntries(request.headers),
      body: await request.clone().json(),
    };
    const stored = await idempotency.onRequest(parsed);
    if (stored !== undefined) {
      return new Response(stored.body, stored.additional);
    }
    const response = await pay(request);
    await idempotency.onResponse(parsed, {
      body: await response.clone().text(),
      additional: { status: response.status, headers: [...response.headers] },
    });
    return response;
  };
  return { name, handle, close: () => storage.disconnect() };
}
