/** `lead()` in memory and through every client: one leader, and always a next one. */
import { assert, assertEquals, assertMatch, assertRejects } from "@std/assert";
import { createClient } from "redis";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  lead,
  LockBackendError,
  type LockTarget,
  releaseAll,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { runtimeClients, sameAsTheLast } from "../support/clients.ts";
import { FakeClock } from "../support/fake_clock.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";
import { inMemory, twoClients } from "../contracts/wait_worlds.ts";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(async () => {
  await server.stop();
  await timersEnd();
});

const pause = (ms: number) => new Promise((done) => setTimeout(done, ms));
const aborted = (signal: AbortSignal) =>
  new Promise<void>((resolve) =>
    signal.aborted
      ? resolve()
      : signal.addEventListener("abort", () => resolve(), { once: true })
  );

const worlds = [
  { name: "memory", open: inMemory },
  ...runtimeClients.map(({ name, open }) => ({
    name,
    open: () =>
      twoClients(
        () => open(server.url),
        (_, ...args) => server.command(...args),
      ),
  })),
];

for (const { name, open } of worlds) {
  test(
    `${name}: one of all candidates leads, and the next one follows`,
    async () => {
      await using world = await open();
      const key = `lead:${name}`;
      const terms: string[] = [];
      let leaders = 0;
      const stand = (on: LockTarget, label: string) => {
        const end = new AbortController();
        const ended = lead(on, key, async ({ signal }) => {
          terms.push(label);
          assertEquals(++leaders, 1, "two leaders");
          await aborted(signal);
          await pause(20); // to wind down: nobody else may begin
          leaders--;
          signal.throwIfAborted();
        }, { ttl: 10, label, signal: end.signal });
        return { ended, stop: () => end.abort(new Error("SIGTERM")) };
      };
      const a = stand(world.here.on, "a");
      await until("a leads", () => terms.length === 1);
      const b = stand(world.there.on, "b");
      await until(
        "b waits",
        async () => (await inspectLock(world.here.on, key)).waiting === 1,
      );
      a.stop();
      assertEquals(await a.ended, undefined);
      await until("b leads", () => terms.length === 2);
      assertEquals((await inspectLock(world.here.on, key)).label, "b");
      b.stop();
      assertEquals(await b.ended, undefined);
      assertEquals(terms, ["a", "b"]);
      assertEquals((await inspectLock(world.here.on, key)).held, false);
    },
    { allowTimers: "who waited is subscribed for a second more" },
  );
}

test("who lost the lead stands again, and what fn returns ends it", async () => {
  const on = memory();
  const terms: string[] = [];
  const result = await lead(on, "k", async ({ signal }) => {
    terms.push("begins");
    if (terms.length > 1) return "done";
    await forceRelease(on, "k");
    await aborted(signal);
    signal.throwIfAborted();
    return "never";
  }, { ttl: 0.2 });
  assertEquals([result, terms.length], ["done", 2]);
});

test("an error of fn ends it, also while it steps down", async () => {
  const end = new AbortController();
  const bad = new Error("could not save");
  const failing = lead(memory(), "k", async ({ signal }) => {
    end.abort();
    assert(signal.aborted);
    await Promise.reject(bad);
  }, { signal: end.signal });
  assertEquals(await assertRejects(() => failing, Error), bad);
});

test("a leader whose machine has slept stands again after assertHeld() threw", async () => {
  const clock = new FakeClock();
  let terms = 0;
  const led = lead(memory({ clock }), "k", (lock) => {
    if (++terms === 1) clock.suspend(60_000);
    lock.assertHeld();
    return terms;
  });
  const [result] = await Promise.all([led, clock.advance(1_000)]);
  assertEquals(result, 2);
});

test("a leader that has released its lock is told by assertHeld()", async () => {
  const led = lead(memory(), "k", async (lock) => {
    await lock.release();
    lock.assertHeld();
  });
  await assertRejects(() => led, Error, "it was released");
});

test("a command of node-redis that lock.signal has aborted is no failure", async () => {
  const client = createClient({ ...sameAsTheLast, url: server.url });
  await client.connect();
  try {
    const end = new AbortController();
    const led = lead(memory(), "k", async ({ signal }) => {
      end.abort();
      return await client.withAbortSignal(signal).ping();
    }, { signal: end.signal });
    assertEquals(await led, undefined);
  } finally {
    client.destroy();
  }
});

test("releaseAll() ends it", async () => {
  const on = memory();
  const led = lead(on, "k", async ({ signal }) => {
    await aborted(signal);
    signal.throwIfAborted();
  });
  await pause(5);
  await releaseAll(on);
  const error = await assertRejects(() => led, LockBackendError);
  assertMatch(error.message, /releaseAll\(\) was called/);
});

test("a server that was never there is an error", async () => {
  let isDown = true;
  const client = () =>
    isDown ? Promise.reject(new Error("ECONNREFUSED")) : Promise.resolve(0);
  await assertRejects(() => lead(client, "k", () => {}), LockBackendError);
  // Its attempt had no answer, so it is undone as soon as there is one.
  isDown = false;
  await timersEnd();
});

test(
  "a candidate outlives a server that fails before it has ever led",
  async () => {
    await using world = await twoClients(
      () => runtimeClients[0].open(server.url),
      (_, ...args) => server.command(...args),
    );
    const key = "lead:later";
    const first = await acquireLock(world.there.on, key);
    // A client that can send one command, and then none until it is back.
    let [sent, isDown] = [0, true];
    const client = (args: string[]) => {
      if (sent++ > 0 && isDown) return Promise.reject(new Error("ECONNRESET"));
      return server.command(...args);
    };
    const led = lead(client, key, () => "led");
    await until("it was refused, and failed", () => sent > 2);
    await first.release();
    isDown = false;
    assertEquals(await led, "led");
  },
  { allowTimers: "who waited is subscribed for a second more" },
);

test(
  "a leader comes back after its server was away for longer than a lease",
  async () => {
    const [{ open }] = runtimeClients;
    await using own = await startRedis();
    await using it = await open(own.url);
    const end = new AbortController();
    let terms = 0;
    const led = lead(it.client, "k", async ({ signal }) => {
      terms++;
      await aborted(signal);
      signal.throwIfAborted();
    }, { ttl: 1, signal: end.signal });
    await until("it leads", () => terms === 1);
    await own.kill();
    await pause(3_000);
    await own.restart();
    await until("it leads again", () => terms === 2);
    end.abort();
    await led;
  },
  { allowTimers: "who waited is subscribed for a second more" },
);
