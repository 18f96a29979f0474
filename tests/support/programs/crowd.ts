/** Calls the library in the way that its argument names, at ten times a usual size. It prints the result. */
import { Redis } from "ioredis";
import pg from "pg";

import {
  acquireLock,
  type DistributedLock,
  listLocks,
  lockKey,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { idempotent, streamWithLock } from "@dreamer/utils/lock/http";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { lockPage } from "@dreamer/utils/lock/page";
import { postgres } from "@dreamer/utils/lock/postgres";
import { args, say } from "../processes/child.ts";
import { sleep } from "../time/sleep.ts";

const [way, url] = args;
const client = url.startsWith("redis:")
  ? new Redis(url)
  : new pg.Pool({ connectionString: url });
const on = client instanceof Redis ? client : postgres(client);

const CALLERS = 1_000;
const KEYS = 10_000;
const PATIENT = { ttl: 300, waitMs: 300_000 };

const keyOf = (id: number) => lockKey(way, id);
const idsUpTo = (count: number) => Array.from({ length: count }, (_, id) => id);

/** Makes `count` concurrent calls, and returns how many of them got the right result. */
async function countRight(
  count: number,
  call: (id: number) => Promise<boolean>,
): Promise<number> {
  return (await Promise.all(idsUpTo(count).map(call))).filter(Boolean).length;
}

/** Returns about 300 kB of JSON in 10,000 objects, after all callers have arrived. */
async function loadCatalog() {
  await sleep(100);
  return idsUpTo(5_000)
    .map((id) => ({ id, name: `product ${id}`, price: id, tags: ["a", "b"] }));
}

/** Lets a crowd wait for one key. Returns how many had their turn, and the most holders at a time. */
async function takeTurns(options: { permits?: number }) {
  let holders = 0;
  let mostHolders = 0;
  const work = async () => {
    mostHolders = Math.max(mostHolders, ++holders);
    await sleep(1);
    holders--;
    return true;
  };
  const call = () => withLock(on, keyOf(0), work, { ...PATIENT, ...options });
  const served = await countRight(CALLERS, call);
  return { served, isWithinLimit: mostHolders <= (options.permits ?? 1) };
}

/** Holds a lock on each of many keys. The acquisitions are spread out, as those of a server are. */
async function holdMany(): Promise<DistributedLock[]> {
  const locks: DistributedLock[] = [];
  while (locks.length < KEYS) {
    const keys = idsUpTo(CALLERS).map((id) => keyOf(locks.length + id));
    const acquiring = keys.map((key) => acquireLock(on, key, PATIENT));
    locks.push(...await Promise.all(acquiring));
  }
  return locks;
}

const ways: Record<string, () => Promise<unknown>> = {
  locks: async () => (await holdMany()).filter((it) => it.isAcquired()).length,
  waiters: () => takeTurns({}),
  permits: () => takeTurns({ permits: 30 }),

  severalKeys: () =>
    withLock(on, idsUpTo(KEYS / 2).map(keyOf), (lock) => {
      lock.assertHeld();
      return lock.keys.length;
    }, PATIENT),

  async once() {
    const call = async (id: number) =>
      (await once(on, keyOf(0), loadCatalog, { keep: 300 }))[id].price === id;
    // The first crowd shares a run, and the second shares a read.
    return [await countRight(CALLERS, call), await countRight(CALLERS, call)];
  },

  async runIdempotent() {
    const options = { caller: "ann", key: "import" };
    const call = async (id: number) =>
      (await runIdempotent(on, loadCatalog, options))[id].price === id;
    const callAlone = async (id: number) =>
      await runIdempotent(on, () => id, { ...options, key: `${id}` }) === id;
    return [
      await countRight(CALLERS, call),
      await countRight(CALLERS, callAlone),
    ];
  },

  idempotent() {
    const respond = async () => Response.json(await loadCatalog());
    const handle = idempotent(on, respond, { caller: () => "ann", ...PATIENT });
    const init = { method: "POST", headers: { "Idempotency-Key": "import" } };
    return countRight(CALLERS, async (id) => {
      const response = await handle(new Request("http://shop.test/", init));
      return (await response.json())[id].price === id;
    });
  },

  streams() {
    const chunk = new Uint8Array(10_000);
    return countRight(CALLERS, async (id) => {
      let sent = 0;
      let received = 0;
      const source = new ReadableStream({
        pull: (it) => sent++ < 100 ? it.enqueue(chunk) : it.close(),
      });
      const produce = () => new Response(source);
      const { body } = await streamWithLock(on, keyOf(id), produce, PATIENT);
      for await (const _ of body!) {
        // Bytes are outside the heap, so its limit wouldn't reveal a stream that reads ahead.
        if (sent - ++received > 10) return false;
      }
      return received === 100;
    });
  },

  async listing() {
    await holdMany();
    let listed = 0;
    for await (const { held } of listLocks(on, lockKey(way, "*"))) {
      if (held) listed++;
    }
    return listed;
  },

  async page() {
    await holdMany();
    const page = lockPage(on, { pattern: lockKey(way, "*") });
    const request = new Request("http://shop.test/?part=data&count=500");
    // The test's time limit ends a search that never finishes.
    for (;; await sleep(100)) {
      const { total, rows, isSearching } = await (await page(request)).json();
      if (!isSearching) return { total, rows: rows.length };
    }
  },
};

say({ result: await ways[way]() });
await releaseAll(on, { force: true });
await (client instanceof Redis ? client.quit() : client.end());
