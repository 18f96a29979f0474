/** Order: waiters are served in order of arrival. */
import { assertEquals } from "@std/assert";

import {
  acquireLock,
  inspectLock,
  type LockOptions,
  withLock,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { postgresUrl, runCases, useStores } from "../contracts/stores.ts";
import { PATIENT } from "../contracts/wait_suite.ts";
import { settle } from "../../support/time/fake_clock.ts";
import { pgKind } from "../../support/postgres/clients.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import * as cases from "../contracts/cases/order.ts";

const stores = useStores();
runCases(stores, cases);

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

/** Holds `key` with one waiter behind it, on a pool whose next statement can be delayed. */
async function contended(key: string, optionsOf: (n: number) => LockOptions) {
  const db = await pgKind.open(postgresUrl(stores));
  const on = postgres(db.client);
  const { queue } = on;
  const enqueue = queue!.enqueue.bind(queue);
  const served: number[] = [];
  const calls: Promise<unknown>[] = [];
  const call = () => {
    const n = calls.length + 1;
    const options = { ...PATIENT, ...optionsOf(n) };
    calls.push(withLock(on, key, () => served.push(n), options));
  };
  const untilQueued = () =>
    until(
      `the queue has ${calls.length} waiter(s)`,
      async () => (await inspectLock(on, key)).waiting === calls.length,
    );
  const holder = await acquireLock(on, key, { ttl: 60 });
  call();
  await untilQueued();
  return {
    on,
    call,
    untilQueued,
    /** Makes a call whose request is delayed, and returns a function that sends the request. */
    async callLate() {
      let send: (() => void) | undefined;
      queue!.enqueue = async (requests) => {
        if (!send && requests.some(({ ticket }) => ticket === undefined)) {
          await new Promise<void>((resolve) => send = resolve);
        }
        return await enqueue(requests);
      };
      call();
      await until("the request is delayed", () => send !== undefined);
      return send!;
    },
    /** Releases the lock, and returns the numbers of the calls in the order they were served. */
    async serve() {
      await holder.release();
      await Promise.all(calls);
      return served;
    },
    [Symbol.asyncDispose]: db.close,
  };
}

const STRICT: Record<string, (n: number) => LockOptions> = {
  "localTurns: 0": () => ({ localTurns: 0 }),
  "fencing": () => ({ fencing: true }),
  "different labels": (n) => ({ label: `call ${n}` }),
};

for (const [name, optionsOf] of Object.entries(STRICT)) {
  test(
    `PostgreSQL: a call doesn't overtake one whose connection is slow, with ${name}`,
    async () => {
      await using it = await contended(`slow:${name}`, optionsOf);
      const send = await it.callLate();
      it.call();
      await settle();
      // Another key is not held up, and its round trips give the last call time to overtake.
      await withLock(it.on, `other:${name}`, () => {}, PATIENT);
      it.call();
      send();
      await it.untilQueued();
      assertEquals(await it.serve(), [1, 2, 3, 4]);
    },
    STAYS_SUBSCRIBED,
  );
}

test(
  "PostgreSQL: calls enter the queue in order although the first one's connection hangs",
  async () => {
    await using it = await contended("hanging", STRICT["localTurns: 0"]);
    const send = await it.callLate();
    it.call();
    await it.untilQueued();
    send();
    assertEquals(await it.serve(), [1, 2, 3]);
  },
  STAYS_SUBSCRIBED,
);
