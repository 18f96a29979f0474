/** An unknown client or test double gets no lock until it has shown that it honours NX. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  LockNotAcquiredError,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import { testInFakeTime } from "../../support/time/fake_time.ts";

/** The keys that a test double stores, and the arguments of its calls to `set()`. */
interface Store {
  readonly keys: Map<string, unknown>;
  readonly sets: unknown[][];
}

/** The double that most people write: a Map that honours NX, and no expiry. */
function double(overrides: (store: Store) => object = () => ({})) {
  const store: Store = { keys: new Map(), sets: [] };
  const { keys, sets } = store;
  const client = {
    set(...args: unknown[]) {
      sets.push(args);
      const [key, owner] = args as [string, string];
      if (args.includes("NX") && keys.has(key)) return Promise.resolve(null);
      keys.set(key, owner);
      return Promise.resolve("OK");
    },
    get: (key: string) => Promise.resolve(keys.get(key) ?? null),
    del: (key: string) => Promise.resolve(Number(keys.delete(key))),
    eval: (_lua: string, _count: number, key: string, owner: string) =>
      Promise.resolve(
        keys.get(key) === owner ? Number(keys.delete(key)) : 0,
      ),
    ...overrides(store),
  };
  return { ...store, client: client as unknown as LockTarget };
}

/** Clients that are unsafe for locks, each because of a different mistake. */
const unfit: Record<string, (store: Store) => object> = {
  "expects an options object in place of NX": ({ keys }) => ({
    set(key: string, value: string, options: { nx?: boolean } = {}) {
      if (options.nx && keys.has(key)) return Promise.resolve(null);
      keys.set(key, value);
      return Promise.resolve("OK");
    },
  }),
  "replies OK to everything": () => ({
    set: () => Promise.resolve("OK"),
    eval: () => Promise.resolve("OK"),
  }),
  "takes callbacks and returns nothing": () => ({
    set: () => undefined,
    get: () => undefined,
    eval: () => undefined,
  }),
  "takes callbacks and returns a backpressure flag": () => ({
    set: () => true,
    get: () => true,
    eval: () => true,
  }),
  "drops the expiry": () => ({ eval: () => Promise.resolve(-1) }),
};

for (const [how, overrides] of Object.entries(unfit)) {
  testInFakeTime(
    `a client that ${how} is refused, and leaves the lock alone`,
    async () => {
      const { client, keys } = double(overrides);
      keys.set("k", "somebody");
      for (const options of [{}, { waitMs: 1_000 }, { throwOnFail: false }]) {
        const error = await assertRejects(
          () => acquireLock(client, "k", options as { waitMs: number }),
          TypeError,
        );
        assert(error.message.startsWith('Cannot acquire "k"'), error.message);
        assert(/Pass a supported Redis client.*memory\(\)/.test(error.message));
      }
      let isCalled = false;
      await assertRejects(
        () => withLock(client, "k", () => void (isCalled = true)),
        TypeError,
      );
      assertFalse(isCalled);
      assertEquals([...keys], [["k", "somebody"]]);
    },
  );
}

testInFakeTime(
  "a function that replies OK to everything is refused",
  async () => {
    const error = await assertRejects(
      () => acquireLock(() => Promise.resolve("OK"), "k"),
      TypeError,
    );
    assert(error.message.startsWith('Cannot acquire "k"'), error.message);
  },
);

const doubles: Record<string, (store: Store) => object> = {
  "on a Map": () => ({}),
  "that replies synchronously": ({ keys }) => ({
    set(key: string, owner: string) {
      if (keys.has(key)) return null;
      keys.set(key, owner);
      return "OK";
    },
    get: (key: string) => keys.get(key) ?? null,
    del: (key: string) => Number(keys.delete(key)),
  }),
  "that only knows the release script": ({ keys }) => ({
    eval(lua: string, _count: number, key: string, owner: string) {
      if (!/"DEL"/.test(lua) || /PTTL/.test(lua)) throw new Error("What?");
      return Promise.resolve(
        keys.get(key) === owner ? Number(keys.delete(key)) : 0,
      );
    },
  }),
};

for (const [how, overrides] of Object.entries(doubles)) {
  testInFakeTime(
    `a double ${how} provides mutual exclusion, and keeps no key from the check`,
    async () => {
      const { client, keys } = double(overrides);
      const lock = await acquireLock(client, "k");
      assertEquals([...keys], [["k", lock.owner]]);
      await assertRejects(() => acquireLock(client, "k"), LockNotAcquiredError);
      assertEquals(await lock.release(), true);
      assertEquals(await withLock(client, "k", () => keys.size), 1);
      assertEquals(keys.size, 0);
    },
  );
}

testInFakeTime(
  "a double that refuses every SET reports the lock as taken",
  async () => {
    const { client } = double(() => ({ set: () => Promise.resolve(null) }));
    assertStrictEquals(
      await acquireLock(client, "k", { throwOnFail: false }),
      null,
    );
  },
);

testInFakeTime(
  "a client is checked once, even if its first calls are concurrent",
  async () => {
    const { client, sets } = double();
    await Promise.all(Array.from({ length: 20 }, async (_, i) => {
      const lock = await acquireLock(client, `k${i}`);
      await lock.release();
    }));
    assertEquals(sets.length, 22, "two for the trial, and one for each lock");
    await (await acquireLock(client, "k")).release();
    assertEquals(sets.length, 23);
  },
);

testInFakeTime("a client that resends commands passes the check", async () => {
  const { client, keys } = double(({ keys }) => {
    let isFirst = true;
    return {
      set(key: string, owner: string) {
        const had = keys.has(key);
        if (!had) keys.set(key, owner);
        const isLost = isFirst;
        isFirst = false;
        return Promise.resolve(had || isLost ? null : "OK");
      },
    };
  });
  assertEquals(await withLock(client, "k", () => keys.size), 1);
});

testInFakeTime(
  "a check that fails or gets no reply does not block later calls",
  async () => {
    let times = 0;
    let sendReply = (_reply: string) => {};
    const { client } = double(({ keys }) => ({
      set(key: string, owner: string) {
        if (++times === 1) return Promise.reject(new Error("cut off"));
        if (times > 2 && keys.has(key)) return Promise.resolve(null);
        keys.set(key, owner);
        return times === 2
          ? new Promise((resolve) => sendReply = resolve)
          : Promise.resolve("OK");
      },
    }));
    await assertRejects(() => acquireLock(client, "k"), LockBackendError);
    const late = acquireLock(client, "late");
    assertEquals(await withLock(client, "k", () => "in"), "in");
    sendReply("OK");
    assertEquals(await (await late).release(), true);
  },
);

testInFakeTime(
  "a client is not blamed for a server that loses its data during the check",
  async () => {
    const { client, keys, sets } = double();
    const { has } = keys;
    keys.has = (key) => sets.length !== 2 && has.call(keys, key);
    assertEquals(await withLock(client, "k", () => "done"), "done");
  },
);
