/** The manual's recipes that combine several locks keep their promises on real servers. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type CommandFunction,
  forceRelease,
  inspectLock,
  LockBackendError,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  once,
  releaseAll,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import {
  redisServerOf,
  type Store,
  useStores,
} from "../../api/contracts/stores.ts";
import type { WaitWorld } from "../../api/contracts/wait_suite.ts";
import { assertPending } from "../../support/pending.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { test } from "../../support/test.ts";
import { sleep } from "../../support/time/sleep.ts";
import { until } from "../../support/time/until.ts";
import { loadRecipes, type Recipes } from "./recipes.ts";

const USER = new URL("../../support/programs/recipe_user.ts", import.meta.url);

const { runFresh, withBoundedQueue, withPermits } = await loadRecipes();
const stores = useStores();

/** `here` and `there` stand in for two processes. `key` is unused so far. */
interface Context {
  readonly here: LockTarget;
  readonly there: LockTarget;
  readonly key: string;
  readonly world: WaitWorld;
  readonly store: Store;
}

let serial = 0;

function onEachServer(title: string, fn: (it: Context) => Promise<void>): void {
  for (const store of stores) {
    test(`${store.name}: ${title}`, async () => {
      await using world = await store.waitWorld();
      const [here, there] = [world.here.on, world.there.on];
      await fn({ here, there, key: `recipe:${++serial}`, world, store });
    }, { allowTimers: "a subscription outlives its last waiter by a second" });
  }
}

/** Starts a call whose job runs until the test calls `finish()`, and then returns "finished". */
async function startJob<Argument>(
  start: (job: (argument: Argument) => Promise<string>) => Promise<string>,
) {
  let finish!: () => void;
  let call!: Promise<string>;
  const argument = await new Promise<Argument>((resolve, reject) => {
    call = start((argument) => {
      resolve(argument);
      return new Promise((end) => finish = () => end("finished"));
    });
    call.catch(reject);
  });
  return { argument, call, finish };
}

/** Kills another process while it runs its job under `recipe`. */
async function killDuring(recipe: keyof Recipes, { store, key }: Context) {
  await using user = spawnScript(USER, [store.url, recipe, key]);
  await user.next("running");
}

/** Ends the leases of all holders of `key` on the server. */
async function endLeases(store: Store, key: string): Promise<void> {
  await store.expire(key);
  await store.redisServer?.command("PEXPIRE", `{${key}}:holders`, 0);
}

async function countHolders(on: LockTarget, key: string): Promise<number> {
  return (await inspectLock(on, key)).holders?.length ?? 0;
}

const done = () => "done";

test("withPermits() rejects a count that it can't hold", async () => {
  for (const count of [undefined, NaN, 0, 1.5, 6]) {
    await assertRejects(
      () => withPermits(memory(), "k", 5, count, done),
      RangeError,
    );
  }
  assertEquals(await withPermits(memory(), "k", 5, 5, done), "done");
});

onEachServer(
  "withPermits() admits a job beside another only if both fit",
  async ({ here, there, key, world }) => {
    const first = await startJob((job) => withPermits(here, key, 5, 3, job));
    assertEquals(await withPermits(there, key, 5, 2, done, 0), "done");
    const second = withPermits(there, key, 5, 3, done);
    await world.untilQueued(key, 1);
    await assertPending(second);
    first.finish();
    assertEquals(await Promise.all([first.call, second]), ["finished", "done"]);
    assertEquals(await countHolders(here, key), 0);
  },
);

onEachServer(
  "callers of withPermits() don't block each other with some of their permits",
  async ({ here, there, key }) => {
    let used = 0;
    async function job() {
      assertEquals(used += 4, 4);
      await sleep(5);
      used -= 4;
    }
    const callers = [here, there, here, there, here, there];
    await Promise.all(callers.map((on) => withPermits(on, key, 5, 4, job)));
  },
);

onEachServer(
  "withPermits() releases its permits if the wait ends or the job throws",
  async ({ here, there, key }) => {
    await using _ = await acquireLock(there, key, { permits: 5 });
    await assertRejects(
      () => withPermits(here, key, 5, 5, done, 50),
      LockNotAcquiredError,
    );
    const fail = () => Promise.reject(new Error("declined"));
    await assertRejects(
      () => withPermits(here, key, 5, 4, fail),
      Error,
      "declined",
    );
    assertEquals(await countHolders(there, key), 1);
  },
);

onEachServer(
  "withPermits() rejects if a permit was lost during the job",
  async ({ here, there, key }) => {
    async function losePermit() {
      const { holders } = await inspectLock(there, key);
      assert(await forceRelease(there, key, { id: holders![1].id! }));
    }
    await assertRejects(
      () => withPermits(here, key, 5, 3, losePermit),
      LockLostError,
    );
  },
);

onEachServer(
  "withPermits() renews its permits during a shutdown, until the job returns",
  async ({ there, key, world: { observed: { on, events } } }) => {
    const { argument: assertHeld, call, finish } = await startJob<() => void>(
      (job) => withPermits(on, key, 5, 4, job),
    );
    const stopping = releaseAll(on, { abortAfterMs: 0 });
    await until(
      "the job is told to stop",
      () => Promise.resolve().then(assertHeld).then(() => false, () => true),
    );
    const before = events.length;
    await until(
      "the permits are renewed",
      () =>
        events.slice(before).filter((it) => it.type === "extended").length >= 4,
    );
    await assertRejects(
      () => withPermits(there, key, 5, 2, done, 0),
      LockNotAcquiredError,
    );
    finish();
    await assertRejects(() => call, LockLostError);
    await stopping;
    assertEquals(await withPermits(there, key, 5, 5, done, 0), "done");
  },
);

onEachServer(
  "the permits of a killed caller of withPermits() are free when their leases end",
  async (context) => {
    const { here, key, store } = context;
    await killDuring("withPermits", context);
    assertEquals(await countHolders(here, key), 4);
    await endLeases(store, key);
    assertEquals(await withPermits(here, key, 5, 5, done, 0), "done");
  },
);

test(
  "withPermits() returns the result if the server stops replying as the job ends",
  async () => {
    const server = redisServerOf(stores);
    let isUnresponsive = false;
    const send: CommandFunction = (args) =>
      isUnresponsive ? new Promise(() => {}) : server.command(...args);
    function job() {
      isUnresponsive = true;
      return "done";
    }
    assertEquals(await withPermits(send, "unresponsive", 5, 4, job), "done");
  },
  { allowTimers: "the releases are retried until their leases end" },
);

onEachServer(
  "withBoundedQueue() lets maxWaiting callers wait for the lock, and refuses the next",
  async ({ here, there, key, world }) => {
    const first = await startJob((job) => withBoundedQueue(here, key, job, 2));
    const waiting = [here, there].map((on) =>
      withBoundedQueue(on, key, done, 2)
    );
    await world.untilQueued(key, 2);
    const refusal = await assertRejects(
      () => withBoundedQueue(there, key, done, 2),
      LockNotAcquiredError,
    );
    assertEquals(refusal.place, undefined, "it has never joined the queue");
    await assertPending(Promise.race(waiting));
    first.finish();
    await Promise.all([first.call, ...waiting]);
    assertEquals(await withBoundedQueue(there, key, done, 0), "done");
  },
);

onEachServer(
  "withBoundedQueue() returns the result even if the caller was no longer counted",
  async ({ here, there, key }) => {
    const job = () => forceRelease(there, `${key}:callers`);
    assertEquals(await withBoundedQueue(here, key, job), true);
  },
);

onEachServer(
  "in a shutdown, withBoundedQueue() finishes its job and makes room in the queue",
  async ({ here, there, key, world }) => {
    const first = await startJob((job) => withBoundedQueue(here, key, job, 1));
    const cancelled = assertRejects(
      () => withBoundedQueue(here, key, done, 1),
      LockBackendError,
    );
    await world.untilQueued(key, 1);
    const stopping = releaseAll(here, { abortAfterMs: Infinity });
    await cancelled;
    await world.untilQueued(key, 0);
    const next = withBoundedQueue(there, key, done, 1);
    await world.untilQueued(key, 1);
    first.finish();
    assertEquals(await Promise.all([first.call, next]), ["finished", "done"]);
    await stopping;
  },
);

onEachServer(
  "a killed caller of withBoundedQueue() counts until its lease ends",
  async (context) => {
    const { here, key, store } = context;
    await killDuring("withBoundedQueue", context);
    await endLeases(store, key);
    await assertRejects(
      () => withBoundedQueue(here, key, done, 0),
      LockNotAcquiredError,
    );
    await endLeases(store, `${key}:callers`);
    assertEquals(await withBoundedQueue(here, key, done, 0), "done");
  },
);

onEachServer(
  "callers that arrive during a run of runFresh() share one more run",
  async ({ here, there, key, world }) => {
    const onceKeys: string[] = [];
    const { runFresh } = await loadRecipes({
      once(...[on, key, fn, options]: Parameters<typeof once>) {
        onceKeys.push(key);
        return once(on, key, fn, options);
      },
    });
    const first = await startJob((job) => runFresh(here, key, job));
    let runs = 0;
    const later = [here, there, here, there].map((on) =>
      runFresh(on, key, () => ++runs)
    );
    await until("every caller has called once()", () => onceKeys.length === 5);
    await world.untilQueued(key, 1);
    await world.untilQueued(onceKeys[4], 1);
    assertEquals(runs, 0);
    first.finish();
    assertEquals(await first.call, "finished");
    assertEquals(await Promise.all(later), [1, 1, 1, 1]);
  },
);

onEachServer(
  "runFresh() never returns a result from before the caller's change",
  async ({ here, there, key }) => {
    let version = 0;
    let running = 0;
    async function rebuild() {
      const seen = version;
      assertEquals(++running, 1);
      await sleep(5);
      running--;
      return seen;
    }
    await Promise.all([here, there, here, there].map(async (on, pauseMs) => {
      for (let round = 0; round < 15; round++) {
        const written = ++version;
        assert(await runFresh(on, key, rebuild) >= written);
        await sleep(pauseMs * 3);
      }
    }));
  },
);

onEachServer(
  "if a shutdown skips the pending run of runFresh(), the next call makes up for it",
  async ({ here, there, key, world }) => {
    const first = await startJob((job) => runFresh(here, key, job));
    const skipped = assertRejects(
      () => runFresh(here, key, done),
      LockBackendError,
    );
    await world.untilQueued(key, 1);
    const stopping = releaseAll(here, { abortAfterMs: Infinity });
    await skipped;
    await world.untilQueued(key, 0);
    const atStartup = runFresh(there, key, done);
    await world.untilQueued(key, 1);
    first.finish();
    assertEquals(await first.call, "finished");
    assertEquals(await atStartup, "done");
    await stopping;
  },
);

onEachServer(
  "after a run of runFresh() is killed, the next starts when the lease ends",
  async (context) => {
    const { here, key, store, world } = context;
    await killDuring("runFresh", context);
    const next = runFresh(here, key, done);
    await world.untilQueued(key, 1);
    await endLeases(store, key);
    assertEquals(await next, "done");
  },
);
