/**
 * The rule for missed heartbeats in `docs/design/queue.md`, as a table of faults and callers. It has
 * to drop a dead waiter soon, and to keep a live one, whichever way the other processes wait.
 */
import { assertEquals } from "@std/assert";

import type { LockOptions, LockTarget } from "../../../../mod.ts";
import { after, test } from "../../../support/test.ts";
import { Machine } from "../machine.ts";
import { Network } from "../network.ts";
import { programOf, readSources } from "../program.ts";
import { Random } from "../random.ts";
import { ENTRY, HOST } from "../site.ts";
import { RedisSite } from "./site.ts";
import { Store } from "./store.ts";
import { Timeline } from "../timeline.ts";

const KEY = "lock:a";
/** A time that outlasts every test. */
const FOREVER_MS = 600_000;

const program = programOf(await readSources());
const store = await Store.start();
after(() => store[Symbol.asyncDispose]());

/** How the processes behind the first waiter wait, and by when they must have dropped a dead one. */
const CALLERS = {
  "long waits": { waitMs: FOREVER_MS, isPolling: false, dropsAfterMs: 6_300 },
  "short waits": { waitMs: 500, isPolling: false, dropsAfterMs: 8_500 },
  "polling": { waitMs: FOREVER_MS, isPolling: true, dropsAfterMs: 8_500 },
};

type Callers = (typeof CALLERS)[keyof typeof CALLERS];
type Scene = Awaited<ReturnType<typeof queueUp>>;

interface Fault {
  /** Who gets the lock next. */
  readonly next: "the first waiter" | "another process";
  /** Starts the fault, and returns when it is time to release the lock. */
  run(scene: Scene, callers: Callers): Promise<void>;
}

const FAULTS: Record<string, Fault> = {
  "a pause of the first waiter": {
    next: "another process",
    async run({ timeline, first }, { dropsAfterMs }) {
      void first.pause(FOREVER_MS, false);
      await timeline.advance(dropsAfterMs);
    },
  },
  "the loss of the first waiter's host": {
    next: "another process",
    async run({ timeline, first }, { dropsAfterMs }) {
      first.cutOffUntil = FOREVER_MS;
      await timeline.advance(dropsAfterMs);
    },
  },
  // After a stall, the worst order is the other requests, the release, and then the first waiter.
  "one stall": {
    next: "the first waiter",
    async run({ timeline, server, first }) {
      server.frozenUntil = timeline.now + 6_000;
      first.cutOffUntil = timeline.now + 6_400;
      await timeline.advance(6_200);
    },
  },
  // Between two slow commands, the server reads from only one of its connections.
  "two stalls in a row": {
    next: "the first waiter",
    async run({ timeline, server, first, others: [early, late] }) {
      const start = timeline.now;
      server.frozenUntil = start + 5_500;
      late.cutOffUntil = start + 7_500;
      first.cutOffUntil = start + 7_900;
      await timeline.advance(5_501);
      server.frozenUntil = late.cutOffUntil;
      early.cutOffUntil = first.cutOffUntil;
      await timeline.advance(2_200);
    },
  },
};

for (const [faultName, fault] of Object.entries(FAULTS)) {
  for (const [callersName, callers] of Object.entries(CALLERS)) {
    test(`with ${callersName}, ${fault.next} gets the lock after ${faultName}`, async () => {
      for (const shared of [false, true]) {
        const scene = await queueUp(callers, shared);
        await fault.run(scene, callers);
        const releasing = scene.lock.release();
        // A dead waiter that got the lock would block it for two seconds.
        await scene.timeline.advance(1_500);
        assertEquals(scene.served[0], fault.next, `shared: ${shared}`);
        assertEquals(await releasing, true);
      }
    });
  }
}

/**
 * Starts a holder, the first waiter, and two other processes that keep trying to get the lock. With
 * `shared`, the first waiter is a writer among readers.
 */
async function queueUp({ waitMs, isPolling }: Callers, shared: boolean) {
  const { timeline, server, startProcess } = await startSite();
  const served: Fault["next"][] = [];

  const acquiring = startProcess("A").acquire({ shared });
  await timeline.advance(500);
  const lock = (await acquiring)!;

  const first = startProcess("B");
  void first.acquire({ waitMs: FOREVER_MS })
    .then(() => served.push("the first waiter"));
  await timeline.advance(500);

  const others = ["C", "D"].map((name) => startProcess(name, isPolling));
  others.forEach(async ({ acquire }) => {
    // A short wait rejects if it ends during a stall.
    while (!await acquire({ waitMs, shared }).catch(() => null));
    served.push("another process");
  });
  await timeline.advance(3_000);

  return {
    timeline,
    server,
    lock,
    served,
    first: first.machine,
    others: others.map(({ machine }) => machine),
  };
}

/** Starts one empty server on a simulated clock. */
async function startSite() {
  await store.clear();
  const timeline = new Timeline();
  const random = new Random(0);
  const network = new Network(timeline, random);
  const observer = { timeline, onCommand() {}, onChange() {} };
  const server = new RedisSite("managed", store, observer).shards[0].primary;

  function startProcess(name: string, isPolling = false) {
    const machine = new Machine(name, timeline, random);
    const connect = () => network.connect(machine, () => server);
    const { library, load } = program({ machine, random, connect });
    const { Redis } = load<typeof import("ioredis")>("ioredis");
    const client = new Redis(ENTRY, HOST);
    // A function can't subscribe.
    const send = ([name, ...args]: string[]) => client.call(name, args);
    const on: LockTarget = isPolling ? send : client;
    const acquire = (options: LockOptions) =>
      library.acquireLock(on, KEY, { ...options, ttl: 60, throwOnFail: false });
    return { machine, acquire };
  }
  return { timeline, server, startProcess };
}
