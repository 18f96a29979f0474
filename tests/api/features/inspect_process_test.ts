/** Inspection names the process of a holder that has renewed its lock, and never an earlier one. */
import { assertEquals, assertStringIncludes } from "@std/assert";
import { hostname } from "node:os";
import { pid } from "node:process";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  listLocks,
  type LockTarget,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { lockPage } from "@dreamer/utils/lock/page";
import { useBackends } from "../../support/backends.ts";
import { loadClientsFirst } from "../../support/redis/load_clients.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { fullView } from "../../support/web/page_server.ts";

const { stores } = useBackends();

const ASK = { process: true };
const NAME = `${hostname()} pid ${pid}`;

const processOf = async (on: LockTarget, key: string) =>
  (await inspectLock(on, key, ASK)).process;

/** Acquires and extends a lock. Redis stores the process shortly after extend() has resolved. */
async function acquireNamed(on: LockTarget, key: string, shared = false) {
  const lock = await acquireLock(on, key, { ttl: 600, shared });
  await lock.extend(900);
  await until("it is named", async () => await processOf(on, key) === NAME);
  return lock;
}

// A client with only four methods may be a test double, so it stores no notes.
const withNotes = stores.filter(({ name }) => name !== "minimal");

loadClientsFirst();
test.sideBySide(withNotes.map(({ name, waitWorld }) => [
  `${name}: a stuck holder is named after its first renewal`,
  async () => {
    await using world = await waitWorld();
    const [here, there] = [world.here.on, world.there.on];
    const key = crypto.randomUUID();
    await withLock(here, key, async ({ owner }) => {
      await until(
        "it is named",
        async () => await processOf(there, key) === NAME,
      );
      const { value } = await listLocks(there, key, ASK).next();
      assertEquals([value?.process, value?.label], [NAME, undefined]);
      assertEquals(owner.includes("pid"), false);
    }, { ttl: 10 });
  },
]));

for (const store of withNotes) {
  const onStore = (
    title: string,
    fn: (here: LockTarget, there: LockTarget, key: string) => Promise<void>,
  ) =>
    test(`${store.name}: ${title}`, async () => {
      await using world = await store.waitWorld();
      await fn(world.here.on, world.there.on, crypto.randomUUID());
    });

  onStore(
    "only the status page and a caller that asks for the process get it",
    async (here, there, key) => {
      for (const shared of [false, true]) {
        await using _ = await acquireNamed(here, key, shared);
        const { value } = await listLocks(there, key).next();
        const text = JSON.stringify([value, await inspectLock(there, key)]);
        assertEquals(text.includes(NAME), false, text);
        const view = await fullView(lockPage(there, { pattern: key }));
        assertStringIncludes(JSON.stringify(view), NAME);
      }
    },
  );

  onStore(
    "a resumed lock doesn't name its sender",
    async (here, there, key) => {
      for (const shared of [false, true]) {
        const sent = await acquireNamed(here, key, shared);
        await using resumed = await DistributedLock.resume(
          there,
          await sent.handOver(),
        );
        assertEquals(await processOf(there, key), undefined);
        await resumed.extend(1_200);
        await until(
          "it is named",
          async () => await processOf(here, key) === NAME,
        );
      }
    },
  );

  onStore(
    "the next holder doesn't inherit the process",
    async (here, there, key) => {
      const first = await acquireNamed(here, key);
      const waiting = acquireLock(there, key, { ttl: 600, waitMs: 30_000 });
      await until(
        "it waits",
        async () => (await inspectLock(here, key)).waiting === 1,
      );
      await first.release();
      await using _ = await waiting;
      assertEquals(await processOf(here, key), undefined);
    },
  );

  onStore(
    "a custom owner, which any process can use, is not named",
    async (here, _, key) => {
      // The second one looks like a generated owner.
      for (const owner of ["job-1", `${"0f".repeat(16)}@`]) {
        const lock = new DistributedLock(here, key, owner, 600);
        await lock.acquire();
        // Redis stores a note only after a second.
        await until("its start is stored", async () => {
          await lock.extend(900);
          return (await inspectLock(here, key)).heldMs !== undefined;
        });
        assertEquals(await processOf(here, key), undefined);
        await lock.release();
      }
    },
  );

  test(`${store.name}: a process that extends another one's lock is not named`, async () => {
    await using connection = await store.connect();
    const { on } = connection;
    await using lock = await acquireLock(on, crypto.randomUUID(), { ttl: 600 });
    // This is what `lock-cli extend` sends.
    await on.extend([{ key: lock.key, owner: lock.owner, ttlMs: 900_000 }]);
    assertEquals(await processOf(on, lock.key), undefined);
  });

  onStore(
    "an extension by someone else keeps the holder's name",
    async (here, there, key) => {
      await using lock = await acquireNamed(here, key);
      await new DistributedLock(there, key, lock.owner, 1_200).extend();
      assertEquals(await processOf(there, key), NAME);
    },
  );

  onStore("each of many holders has its own process", async (here, _, key) => {
    await acquireNamed(here, key, true);
    for (const count of [1, 101]) {
      for (let i = 0; i < count; i++) {
        await acquireLock(here, key, { ttl: 600, shared: true });
      }
      const { process, holders } = await inspectLock(here, key, ASK);
      assertEquals(
        [process, holders!.flatMap((it) => it.process ?? [])],
        [undefined, [NAME]],
      );
    }
    await releaseAll(here, { force: true });
  });

  onStore(
    "a quorum names the process if one server has it",
    async (here, _, key) => {
      // Each majority with the lock includes this server, because the first one is taken.
      const taken = memory();
      await using _other = await acquireLock(taken, key);
      await using _lock = await acquireNamed(
        redlock([taken, memory(), here]),
        key,
      );
    },
  );
}
