/** `Debounce` runs its callback once per wait, as `@upstash/lock` documents. */
import { assert, assertEquals, assertRejects, assertThrows } from "@std/assert";

import {
  acquireLock,
  type Backend,
  inspectLock,
  LockBackendError,
  type LockTarget,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import { allFeatures, resolveBackend } from "../../../../src/api/connect.ts";
import { clients } from "../../../support/redis/clients.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import {
  type Script,
  spawnScript,
} from "../../../support/processes/process.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { useRedis } from "../../../support/servers.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { onClock, type World, worlds } from "../worlds.ts";

const server = useRedis();

// Each of these tests takes a second, so they run concurrently.
test.sideBySide(worlds.map(({ name, open }) => [
  `${name}: the example of @upstash/lock runs`,
  async () => {
    await using world = await open(server);
    const { on } = world;
    const worked: string[] = [];
    const doExpensiveWork = (arg: string) => void worked.push(arg);
    const Redis = { fromEnv: () => on };

    const debouncedFunction = new Debounce({
      id: `unique-function-id on ${name}`,
      redis: Redis.fromEnv(),
      // Wait time of 1 second
      // The debounced function will only be called once per second across all instances
      wait: 1000,
      // Callback function to be debounced
      callback: (arg) => {
        doExpensiveWork(arg);
      },
    });

    // This example function is called by our app to trigger work we want to only happen once per wait period
    async function triggerExpensiveWork(arg: string) {
      // Call the debounced function
      // This will only call the callback function once per wait period
      await debouncedFunction.call(arg);
    }

    const startedAt = performance.now();
    await Promise.all(["a", "b", "c"].map(triggerExpensiveWork));
    assertEquals(worked, ["c"]);
    assert(performance.now() - startedAt >= 999);
  },
]));

/** No machine is slow enough for this wait to end by itself during a test. */
const WAIT_MS = 60_000;

/** Adds `ms` to the times of a burst on Redis. */
async function shiftBurst(key: string, ms: number): Promise<void> {
  const burst = `{${key}}:burst`;
  for (const field of ["at", "ranAt", "due"]) {
    if (await server.command("HEXISTS", burst, field) === 0) continue;
    await server.command("HINCRBY", burst, field, ms * 1_000);
  }
}

/** Returns a world in which the test decides when time passes for the burst of `key`. */
function withFakeTime(world: World, key: string) {
  const clock = new FakeClock();
  const isMemory = resolveBackend(world.on).name === "memory";
  const local = memory({ clock });
  const [on, other] = [world.on, world.other]
    .map((target) => isMemory ? local : onClock(target, clock));
  return {
    on,
    other,
    clock,
    async pass(ms: number): Promise<void> {
      await shiftBurst(key, -ms);
      await clock.advance(ms);
    },
  };
}

/** Waits until all calls have joined their burst. Before that, a reply's timeout is due first. */
const untilJoined = (clock: FakeClock) =>
  until("all calls have joined", () => clock.nextInMs === WAIT_MS);

for (const { name, open } of worlds) {
  const inWorld = (title: string, fn: (world: World) => Promise<void>) =>
    test(`${name}: ${title}`, async () => {
      await using world = await open(server);
      await fn(world);
    });

  inWorld("only the last call of several instances runs", async (world) => {
    const { on, other, clock, pass } = withFakeTime(world, "across");
    const ran: unknown[][] = [];
    const [here, there] = [on, other].map((redis) =>
      new Debounce({
        id: "across",
        redis,
        wait: WAIT_MS,
        callback: (...args) => ran.push(args),
      })
    );
    const calls: Promise<void>[] = [];
    for (let i = 0; i < 6; i++) {
      calls.push((i % 2 ? there : here).call(i, "of", 6));
      await untilJoined(clock);
    }
    assertEquals(ran, []);
    await pass(WAIT_MS);
    await calls[5];
    // The other instance may poll again, to see whether the last call has run.
    let isFinished = false;
    const finished = Promise.all(calls).finally(() => isFinished = true);
    await until("all calls have finished", async () => {
      await inspectLock(world.on, "across");
      await clock.advance(100);
      return isFinished;
    });
    await finished;
    assertEquals(ran, [[5, "of", 6]]);
  });

  inWorld(
    "a call whose poll is delayed leaves the run to a later call of its process",
    async (world) => {
      const debouncer = resolveBackend(world.on, allFeatures).debouncer!;
      const key = "held up";
      const [first, last] = [
        await debouncer.join(key, 1),
        await debouncer.join(key, 1),
      ];
      // After this long, the last call would otherwise count as dead.
      await sleep(300);
      assertEquals(
        [
          await debouncer.poll({ key, number: first, waitMs: 1, nextMs: 30 }),
          await debouncer.poll({ key, number: last, waitMs: 1 }),
        ],
        ["done", "run"],
      );
    },
  );

  inWorld(
    "the callback's error rejects the call that ran it",
    async (world) => {
      const { on, clock, pass } = withFakeTime(world, "failing");
      const boom = new Error("boom");
      const failing = new Debounce({
        id: "failing",
        redis: on,
        wait: WAIT_MS,
        callback: (_: number) => Promise.reject(boom),
      });
      const settled = Promise.allSettled([failing.call(1), failing.call(2)]);
      await untilJoined(clock);
      await pass(WAIT_MS);
      const outcomes = await settled;
      assertEquals(outcomes.map(({ status }) => status), [
        "fulfilled",
        "rejected",
      ]);
      assertEquals((outcomes[1] as PromiseRejectedResult).reason, boom);
      const throwing = new Debounce({
        id: "throwing",
        redis: world.on,
        wait: 10,
        callback: () => {
          throw boom;
        },
      });
      assertEquals(await throwing.call().catch((error) => error), boom);
    },
  );

  inWorld(
    "a Debounce and a Lock with the same id are independent",
    async ({ on }) => {
      const lock = new Lock({ id: "both", redis: on });
      assert(await lock.acquire());
      let ran = 0;
      const callback = () => void ran++;
      await new Debounce({ id: "both", redis: on, wait: 20, callback }).call();
      assertEquals(ran, 1);
      assertEquals(await lock.getStatus(), "ACQUIRED");
      assert(await lock.release());
      await using _ = await acquireLock(on, "both");
    },
  );

  inWorld(
    "a request that is repeated after a lost reply gets the same reply",
    async ({ on }) => {
      const { debouncer } = resolveBackend(on, allFeatures);
      const one = await debouncer!.join("twice", 0);
      const two = await debouncer!.join("twice", 0);
      assert(two > one && Number.isSafeInteger(two));
      const poll = (number: number) =>
        debouncer!.poll({ key: "twice", number, waitMs: 0 });
      assertEquals([await poll(two), await poll(two)], ["run", "run"]);
      assertEquals(await poll(one), "done");
    },
  );

  inWorld("there are never two runs within one wait", async ({ on }) => {
    const { debouncer } = resolveBackend(on, allFeatures);
    const [key, waitMs] = [`spaced on ${name}`, 60_000];
    const poll = async (nextMs?: number) => {
      const number = await debouncer!.join(key, waitMs);
      return debouncer!.poll({ key, number, waitMs, nextMs });
    };
    assertEquals(await poll(), "run");
    const inMs = Number(await poll());
    assert(inMs > 40_000 && inMs <= waitMs, `${inMs} ms`);
  });

  inWorld(
    "after a burst has finished, only its last call runs",
    async (world) => {
      const [key, waitMs] = [`over on ${name}`, WAIT_MS];
      const { on, pass } = withFakeTime(world, key);
      const { debouncer } = on;
      const join = () => debouncer!.join(key, waitMs);
      const poll = (number: number) => debouncer!.poll({ key, number, waitMs });
      const first = await join();
      await pass(1.5 * waitMs);
      const last = await join();
      // A run is due by then, but the burst has finished, so the run belongs to the last call.
      await pass(waitMs);
      assertEquals(typeof await poll(first), "number");
      assertEquals(await poll(last), "run");
      assertEquals(await poll(first), "done");
    },
  );

  inWorld("a caller that is very late is treated as dead", async (world) => {
    const key = `late on ${name}`;
    const { on, pass } = withFakeTime(world, key);
    const { debouncer } = on;
    const waitMs = 60_000;
    const patient = await debouncer!.join(key, waitMs);
    const late = await debouncer!.join(key, 0);
    const poll = (number: number, nextMs?: number) =>
      debouncer!.poll({ key, number, waitMs, nextMs });
    assertEquals(await poll(patient, 0), "done");
    // Redis treats a call in the future as one that has just joined, however late the poll is.
    await shiftBurst(key, WAIT_MS);
    const inMs = Number(await poll(patient));
    assert(inMs > 0 && inMs <= 250, `${inMs} ms`);
    await pass(260);
    assertEquals(await poll(patient), "run");
    assertEquals(await poll(late), "done");
  });
}

/** Makes a call every `everyMs` for `forMs`, and returns the time and argument of each run. */
async function steadily(
  clock: FakeClock,
  redis: LockTarget,
  everyMs: number,
  forMs: number,
  wait = 1_000,
) {
  const runs: { at: number; arg: number }[] = [];
  const done: number[] = [];
  const it = new Debounce({
    id: "steady",
    redis,
    wait,
    callback: (arg: number) => void runs.push({ at: clock.now(), arg }),
  });
  const calls: Promise<unknown>[] = [];
  const startedAt = clock.now();
  for (let ms = 0; ms < forMs; ms += everyMs) {
    const at = clock.now() - startedAt;
    calls.push(it.call(at).then(() => done.push(clock.now() - startedAt - at)));
    await clock.advance(everyMs);
  }
  await clock.advance(3 * wait);
  await Promise.all(calls);
  return {
    runs: runs.map(({ at, arg }) => ({ at: at - startedAt, arg })),
    /** How long each call took. */
    done,
  };
}

test("a steady stream of calls runs once in every wait", async () => {
  for (const everyMs of [7, 100, 300, 499, 700, 999]) {
    const clock = new FakeClock();
    const { runs, done } = await steadily(
      clock,
      memory({ clock }),
      everyMs,
      8_000,
    );
    const gaps = runs.slice(1).map(({ at }, i) => at - runs[i].at);
    const details = `every ${everyMs}: ${JSON.stringify(runs)}`;
    assert(runs[0].at <= 2_010, details);
    for (const gap of gaps) assert(gap >= 1_000 && gap <= 1_010, details);
    // The last call always runs, and no call runs before its own wait has passed.
    const last = Math.ceil(8_000 / everyMs) * everyMs - everyMs;
    assertEquals(runs.at(-1)!.arg, last, details);
    for (const { at, arg } of runs) assert(at - arg >= 1_000, details);
    assert(Math.min(...done) >= 1_000 && Math.max(...done) <= 2_000, details);
    assertEquals(clock.pending, 0);
  }
});

test("a burst that is shorter than the wait runs only its last call", async () => {
  for (const [everyMs, forMs] of [[1, 900], [100, 300], [450, 900], [1, 1]]) {
    const clock = new FakeClock();
    const on = memory({ clock });
    for (let again = 0; again < 3; again++) {
      const { runs, done } = await steadily(clock, on, everyMs, forMs);
      const last = Math.ceil(forMs / everyMs) * everyMs - everyMs;
      assertEquals(runs, [{ at: last + 1_000, arg: last }]);
      assertEquals([...new Set(done)], [1_000]);
    }
  }
});

test("every call runs if the calls are far apart", async () => {
  const clock = new FakeClock();
  const { runs } = await steadily(clock, memory({ clock }), 1_500, 6_000);
  assertEquals(runs.map(({ at }) => at), [1_000, 2_500, 4_000, 5_500]);
});

test("only the last call runs after the event loop was blocked", async () => {
  const clock = new FakeClock();
  const ran: number[] = [];
  const it = new Debounce({
    id: "stall",
    redis: memory({ clock }),
    wait: 100,
    callback: (i: number) => void ran.push(i),
  });
  const calls = [1, 2, 3].map((i) => it.call(i));
  await clock.advance(0);
  clock.stall(5_000);
  await clock.advance(0);
  await Promise.all(calls);
  assertEquals(ran, [3]);
});

test("memory() removes finished bursts", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const callback = () => {};
  const call = (id: string) =>
    new Debounce({ id, redis: on, wait: 10, callback }).call();
  const first = call("first");
  await clock.advance(20);
  await first;
  const { debouncer } = on;
  const number = await debouncer!.join("second", 10);
  await clock.advance(60_000);
  const other = await debouncer!.join("third", 10);
  assert(other > number);
  // A call still runs if its burst has been removed.
  assertEquals(
    await debouncer!.poll({ key: "second", number, waitMs: 10 }),
    "run",
  );
});

test("on Redis, a steady stream of calls keeps running, and leaves only a key that expires", async () => {
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  await using opened = await open(server.url);
  await server.command("FLUSHALL");
  const wait = 300;
  let runs = 0;
  const it = new Debounce({
    id: "steady",
    redis: opened.client,
    wait,
    callback: () => void runs++,
  });
  // The server chooses each run at some time between the poll and its reply.
  const chosen: { sentAt: number; repliedAt: number }[] = [];
  const debouncer = resolveBackend(opened.client).debouncer!;
  const { poll: ask } = debouncer;
  debouncer.poll = async (call) => {
    const sentAt = performance.now();
    const reply = await ask.call(debouncer, call);
    if (reply === "run") chosen.push({ sentAt, repliedAt: performance.now() });
    return reply;
  };
  const calls: Promise<void>[] = [];
  while (runs < 4) {
    assert(calls.length < 500, `${runs} runs`);
    calls.push(it.call());
    await sleep(40);
  }
  await Promise.all(calls);
  assertEquals(chosen.length, runs);
  for (let i = 1; i < runs; i++) {
    const apartMs = chosen[i].repliedAt - chosen[i - 1].sentAt;
    assert(apartMs > wait - 2, `${apartMs} ms`);
  }
  const keys = await server.command("KEYS", "*") as string[];
  assertEquals(keys, ["{steady}:burst"]);
  const leftMs = Number(await server.command("PTTL", keys[0]));
  assert(leftMs > 0 && leftMs <= 4 * wait + 10_000, `${leftMs} ms`);
});

test("setting the server's clock back delays no call by more than one wait", async () => {
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  await using opened = await open(server.url);
  const debouncer = resolveBackend(opened.client, allFeatures).debouncer!;
  const [key, waitMs, hourMs] = ["set back", WAIT_MS, 3_600_000];
  const join = () => debouncer.join(key, waitMs);
  const poll = (number: number) => debouncer.poll({ key, number, waitMs });
  assertEquals(await poll(await join()), "run");
  for (const isBeforeCalls of [true, false]) {
    if (isBeforeCalls) await shiftBurst(key, hourMs);
    const [first, last] = [await join(), await join()];
    if (!isBeforeCalls) await shiftBurst(key, hourMs);
    for (const number of [first, last]) {
      const inMs = Number(await poll(number));
      assert(inMs > 0 && inMs < 2 * waitMs, `${inMs} ms`);
    }
    // Simulate that one wait passes.
    await shiftBurst(key, -waitMs);
    assertEquals([await poll(last), await poll(first)], ["run", "done"]);
  }
});

test("a call runs even if the server loses its data", async () => {
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  await using opened = await open(server.url);
  const ran: number[] = [];
  const it = new Debounce({
    id: "forgotten",
    redis: opened.client,
    wait: 300,
    callback: (i: number) => void ran.push(i),
  });
  const calls = [1, 2, 3].map((i) => it.call(i));
  await sleep(100);
  await server.command("FLUSHALL");
  await Promise.all(calls);
  assertEquals(ran.at(-1), 3);
});

/** Starts a process that calls a debounced function. All calls must join within its 5 s wait. */
function caller(id: string): Script {
  const file = new URL(
    "../../../support/programs/debouncer.ts",
    import.meta.url,
  );
  return spawnScript(file, [server.url, id, 5_000]);
}

test("only the last call of several processes runs", async () => {
  await using a = caller("processes");
  await using b = caller("processes");
  const both = [a, b];
  const last = () => server.command("HGET", "{processes}:burst", "last");
  await Promise.all(both.map((one) => one.next("ready")));
  for (let i = 0; i < 4; i++) {
    const before = await last();
    both[i % 2].send({ call: i });
    await until("the call has joined", async () => await last() !== before);
  }
  for (let i = 0; i < 2; i++) {
    for (const one of both) await one.next("done");
  }
  a.send({ end: true });
  b.send({ end: true });
  const ran = await Promise.all(both.map((one) => one.next("ran")));
  assertEquals(ran.map(({ args }) => args), [[], [3]]);
});

test("a waiting call runs in place of a dead process", async () => {
  await using a = caller("dead");
  await using b = caller("dead");
  await Promise.all([a.next("ready"), b.next("ready")]);
  const last = () => server.command("HGET", "{dead}:burst", "last");
  a.send({ call: 1 });
  await until("the first call has joined", last);
  const first = await last();
  b.send({ call: 2 });
  await until("the second call has joined", async () => await last() !== first);
  b.kill();
  await b.exited;
  await a.next("done");
  a.send({ end: true });
  assertEquals((await a.next("ran")).args, [1]);
});

test("call() rejects if the server fails", async () => {
  const own = await startRedis();
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  const { client, close } = await open(own.url, { offline: "fail" });
  const clock = new FakeClock();
  const it = new Debounce({
    id: "down",
    redis: onClock(client, clock),
    wait: WAIT_MS,
    callback: () => {},
  });
  const call = it.call();
  // The rejection is checked only after the server has been killed.
  call.catch(() => {});
  await untilJoined(clock);
  await own.kill();
  await clock.advance(WAIT_MS);
  await assertRejects(() => call, LockBackendError);
  await assertRejects(() => it.call(), LockBackendError);
  await close();
  await own.stop();
});

test("a call runs in place of a later call of its process that failed after joining", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const { join } = on.debouncer!;
  let joined = 0;
  on.debouncer!.join = async (...args) => {
    const number = await join.apply(on.debouncer, args);
    if (++joined === 2) throw new LockBackendError("k", "no reply");
    return number;
  };
  const ran: string[] = [];
  const callback = (text: string) => void ran.push(text);
  const debounce = new Debounce({ id: "k", redis: on, wait: 1_000, callback });
  const first = debounce.call("first");
  await clock.advance(500);
  await assertRejects(() => debounce.call("second"), LockBackendError);
  await clock.advance(10_000);
  await first;
  assertEquals(ran, ["first"]);
});

test("a bad configuration is refused", () => {
  const on: Backend = memory();
  const bad = (
    config: object,
    error: typeof TypeError | typeof RangeError,
    text: string,
  ) =>
    assertThrows(
      () => {
        const good = { id: "bad", redis: on, callback: () => {} };
        new Debounce({ ...good, ...config } as never);
      },
      error,
      text,
    );
  bad({ id: "" }, RangeError, "id");
  bad({ redis: {} }, TypeError, "on");
  bad({ redis: redlock([on, memory(), memory()]) }, TypeError, "quorum");
  bad({ wait: "1" }, TypeError, "wait");
  for (const wait of [-1, NaN, Infinity]) bad({ wait }, RangeError, "wait");
  bad({ callback: 7 }, TypeError, "callback");
});

test("the wait is one second by default", async () => {
  const clock = new FakeClock();
  let ran = 0;
  const redis = memory({ clock });
  const it = new Debounce({ id: "default", redis, callback: () => ran++ });
  const call = it.call();
  await clock.advance(999);
  assertEquals(ran, 0);
  await clock.advance(1);
  assertEquals(ran, 1);
  await call;
});
