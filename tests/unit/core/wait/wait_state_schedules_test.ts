/**
 * Random schedules of several processes that wait for one lock, on simulated time. `WAIT_SCHEDULES`
 * sets their number, and `WAIT_SEED` the first seed.
 */
import process from "node:process";
import { assert } from "@std/assert";

import {
  runSchedule,
  type Trouble,
} from "../../../support/models/queue_world.ts";
import { test } from "../../../support/test.ts";

const COUNT = Number(process.env.WAIT_SCHEDULES ?? 3_000);
const FIRST_SEED = Number(process.env.WAIT_SEED ?? 1);

const NONE: Trouble = {
  loss: 0,
  lateness: 0,
  hasShortLeases: false,
  forgetfulness: 0,
  crashes: false,
  disconnects: false,
};

const kinds: Record<string, Trouble> = {
  "a reliable network": NONE,
  "short leases, and holders who never release": {
    ...NONE,
    hasShortLeases: true,
    forgetfulness: 0.05,
  },
  "lost messages": { ...NONE, loss: 0.08 },
  "late messages": { ...NONE, lateness: 0.03 },
  "subscriptions that come and go": { ...NONE, disconnects: true },
  "processes that crash": { ...NONE, loss: 0.05, crashes: true },
  "a server's clock that jumps": {
    ...NONE,
    clockJumps: true,
    lateness: 0.1,
    hasShortLeases: true,
    forgetfulness: 0.2,
  },
  "all faults together": {
    loss: 0.08,
    lateness: 0.03,
    hasShortLeases: true,
    forgetfulness: 0.05,
    crashes: true,
    disconnects: true,
    clockJumps: true,
  },
};

for (const [name, trouble] of Object.entries(kinds)) {
  test(
    `there is one holder at a time, and every waiter is served, with ${name}`,
    () => {
      let granted = 0;
      let handedOff = 0;
      const count = Math.ceil(COUNT / Object.keys(kinds).length);
      for (let seed = FIRST_SEED; seed < FIRST_SEED + count; seed++) {
        try {
          const outcome = runSchedule(seed, trouble);
          granted += outcome.granted;
          handedOff += outcome.handedOff;
        } catch (cause) {
          throw new Error(`Seed ${seed}: ${(cause as Error).message}`, {
            cause,
          });
        }
      }
      assert(granted > 10 * count && handedOff > 0);
    },
    { timeoutMs: 120_000 },
  );
}
