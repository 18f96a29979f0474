/**
 * A Cloudflare Worker whose requests share one client, as in the documentation of `@upstash/redis`.
 * Each request holds a lock for a while.
 */
import { Redis } from "@upstash/redis/cloudflare";

import {
  type CommandFunction,
  type LockOptions,
  once,
  redis,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { lockPage } from "@dreamer/utils/lock/page";
import { postgres } from "@dreamer/utils/lock/postgres";
import { supabaseLocks } from "@dreamer/utils/lock/supabase";
import { Lock } from "@dreamer/utils/lock/upstash";

/** The addresses of three servers. */
declare const UPSTASH_URLS: string;
declare const UPSTASH_TOKEN: string;

const urls = UPSTASH_URLS.split(" ");
const clients = urls.map((url) =>
  new Redis({ url, token: UPSTASH_TOKEN, enableTelemetry: false })
);
const [client] = clients;
const send: CommandFunction = async (words) => {
  const response = await fetch(urls[0], {
    method: "POST",
    headers: { Authorization: `Bearer ${UPSTASH_TOKEN}` },
    body: JSON.stringify(words),
  });
  const { result, error } = await response.json() as Record<string, string>;
  if (error !== undefined) throw new Error(error);
  return result;
};
let events = 0;

/** Stands in for a pool whose database is unresponsive. */
const stalledPool = () => ({
  totalCount: 0,
  query: () => new Promise<never>(() => {}),
  connect: () => new Promise<never>(() => {}),
});

/** A proxy that all requests share. It leads to the pool of the latest request. */
const poolProxy = new Proxy(stalledPool(), {
  get: (_, name) => Reflect.get(latestPool, name),
});
let latestPool = {};

/** All requests share this backend, whose client stands in for supabase-js with such a database. */
const stalledApi = supabaseLocks({
  rpc: () => ({ abortSignal: () => new Promise<never>(() => {}) }),
});

/** Ways to use that database. Each request calls one of these functions. */
const stalled = {
  "a pool": () => postgres(stalledPool()),
  "a pool with a label": () => postgres(stalledPool(), { label: "worker" }),
  "a proxy": () => {
    latestPool = { ...stalledPool(), options: {} };
    return postgres(poolProxy);
  },
  "a quorum": () => redlock([1, 2, 3].map(() => postgres(stalledPool()))),
  "supabase-js": () => stalledApi,
};

/** The lock targets, which are all created before the first request. */
const targets = {
  client,
  send,
  observed: redis(client, { onEvent: () => void events++ }),
  quorum: redlock(clients),
  memory: memory(),
  localQuorum: redlock([memory(), memory(), memory()]),
};

/** A lock that all requests share. */
const shared = new Lock({ id: "shared", redis: client, lease: 600_000 });

const page = lockPage(client, { pattern: "*" });

/** The body of a request, which describes the lock and the work. */
export interface Job {
  on: keyof typeof targets;
  key: string;
  workMs: number;
  options: LockOptions;
  /** If set, the work runs under `once()` and returns this result. */
  result?: string;
}

/** The part of Cloudflare's context that we use. */
interface Context {
  waitUntil(promise: Promise<unknown>): void;
}

/** Returns the results before and after a refresh that can't finish until its call has returned. */
async function refreshInBackground(context: Context): Promise<string[]> {
  const on = memory();
  let refresh: Promise<void> | undefined;
  const waitUntil = (it: Promise<void>) => context.waitUntil(refresh = it);
  // If the call did wait for its refresh, `maxHoldMs` would end both.
  const options = { keep: 0, stale: 600, maxHoldMs: 10_000, waitUntil };
  await once(on, "k", () => "old", options);
  const call: Promise<string> = once(
    on,
    "k",
    () => call.then(() => "new"),
    options,
  );
  const before = await call;
  await refresh;
  return [before, await once(on, "k", () => "never run", { keep: 0 })];
}

export default {
  async fetch(
    request: Request,
    _: unknown,
    context: Context,
  ): Promise<Response> {
    const { pathname, searchParams } = new URL(request.url);
    const verb = pathname.slice(1);
    if (verb === "stalled") {
      const on = stalled[searchParams.get("on") as keyof typeof stalled]();
      const calling = withLock(on, "k", () => "done");
      return new Response(await calling.catch(({ name }) => name));
    }
    if (verb === "releaseAll") {
      const on = postgres(stalledPool());
      const waiting = withLock(on, "k", () => {}, { waitMs: 1_000 });
      const [{ cancelled }] = await Promise.all([
        releaseAll(on, { force: true }),
        waiting.catch(() => {}),
      ]);
      return new Response(`${cancelled}`);
    }
    if (verb === "refresh") {
      return Response.json(await refreshInBackground(context));
    }
    if (verb === "page") return new Response(`${(await page(request)).status}`);
    if (verb === "acquire" || verb === "getStatus" || verb === "extend") {
      const result = verb === "extend" ? shared.extend(1) : shared[verb]();
      return new Response(await result.then(String, ({ name }) => name));
    }
    if (request.method !== "POST") return new Response(`${events} events`);
    const { on, key, workMs, options, result } = await request.json() as Job;
    try {
      const work = () => new Promise((done) => setTimeout(done, workMs));
      if (result !== undefined) {
        const run = () => work().then(() => result);
        const kept = { ...options, keep: 0.001, stale: 60 };
        return new Response(await once(targets[on], key, run, kept));
      }
      await withLock(targets[on], key, work, options);
      return new Response("done");
    } catch (error) {
      return new Response(`${error}`, { status: 500 });
    }
  },
};
