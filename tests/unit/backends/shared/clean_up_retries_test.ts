/** Clean-ups are retried until they succeed, without flooding a server that is down. */
import { assert, assertEquals } from "@std/assert";

import { CleanUps } from "../../../../src/backends/shared/clean_up_retries.ts";
import { LockBackendError } from "../../../../src/core/common/errors.ts";
import { settle } from "../../../support/time/fake_clock.ts";
import {
  installFakeTime,
  testInFakeTime,
} from "../../../support/time/fake_time.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

/** Sets up clean-ups that fail until `back()` is called, and counts the tries of each. */
function away(count: number) {
  let isAway = true;
  const tries = new Map<string, number>();
  const cleanUps = new CleanUps(() => false);
  const names = Array.from({ length: count }, (_, i) => `${i}`);
  const addCleanUp = (name: string, forMs = 60_000) =>
    cleanUps.startWithRetries(name, forMs, () => {
      tries.set(name, (tries.get(name) ?? 0) + 1);
      most = Math.max(most, ++inOneGo);
      void Promise.resolve().then(() => inOneGo = 0);
      return isAway ? Promise.reject(new Error("away")) : Promise.resolve();
    });
  /** `most` is the largest batch of tries since `busiest()` was last called. */
  let inOneGo = 0;
  let most = 0;
  const busiest = () => {
    const was = most;
    most = 0;
    return was;
  };
  const sum = () => [...tries.values()].reduce((sum, one) => sum + one, 0);
  return {
    cleanUps,
    names,
    tries,
    addCleanUp,
    sum,
    busiest,
    back: () => isAway = false,
  };
}

testInFakeTime(
  "a server that is down gets one clean-up at a time",
  async () => {
    const { names, addCleanUp, sum, busiest, back, cleanUps } = away(50);
    for (const name of names) addCleanUp(name);
    assertEquals(busiest(), 50);
    await until("a clean-up is retried", () => sum() >= 53);
    // The retries are sent one at a time, with a pause between them.
    assertEquals(busiest(), 1);
    back();
    await until("all clean-ups are done", () => cleanUps.isEmpty);
  },
);

testInFakeTime("all clean-ups are sent as soon as one succeeds", async () => {
  const { names, tries, addCleanUp, sum, busiest, back, cleanUps } = away(20);
  for (const name of names) addCleanUp(name);
  await until("a clean-up is retried", () => sum() > 20);
  busiest();
  back();
  await until("all clean-ups are done", () => cleanUps.isEmpty);
  assertEquals(busiest(), 19, "all but the one that was answered");
  for (const name of names) assert(tries.get(name)! <= 5);
});

testInFakeTime("an expired clean-up is not retried", async () => {
  const { cleanUps, addCleanUp, tries } = away(2);
  addCleanUp("soon", 30);
  addCleanUp("later");
  await until("the first clean-up has expired", () => tries.get("later")! > 6);
  const triesBefore = tries.get("soon")!;
  await until("the other clean-up is retried", () => tries.get("later")! > 8);
  assertEquals(tries.get("soon"), triesBefore);
  cleanUps.stopRetriesAndAwaitInFlight("later");
  assert(cleanUps.isEmpty);
});

testInFakeTime(
  "a clean-up that expires during a try is not retried",
  async () => {
    const { cleanUps } = away(0);
    const tries: ((error: Error) => void)[] = [];
    cleanUps.startWithRetries(
      "k",
      10,
      () => new Promise((_, reject) => tries.push(reject)),
    );
    await new Promise((isOver) => setTimeout(isOver, 20));
    tries[0](new Error("away"));
    await cleanUps.waitUntilEmptyOrGiveUp();
    assertEquals(tries.length, 1);
  },
);

testInFakeTime("clean-ups stop when the client is closed", async () => {
  let isClosed = false;
  let tries = 0;
  const cleanUps = new CleanUps(() => isClosed);
  cleanUps.startWithRetries("k", 600_000, () => {
    tries++;
    return Promise.reject(new Error("away"));
  });
  await until("a clean-up is retried", () => tries > 1);
  isClosed = true;
  const triesBefore = tries;
  await until("the clean-up is dropped", () => cleanUps.isEmpty);
  assertEquals(tries, triesBefore);
});

testInFakeTime(
  "a clean-up without a reply does not block the others",
  async () => {
    const { cleanUps, addCleanUp, back, tries } = away(0);
    let isUnresponsive = false;
    cleanUps.startWithRetries(
      "silent",
      60_000,
      () =>
        isUnresponsive
          ? new Promise(() => {})
          : Promise.reject(new Error("away")),
    );
    isUnresponsive = true;
    addCleanUp("other");
    back();
    await until("the other clean-up is done", () => tries.get("other")! >= 2);
    cleanUps.stopRetriesAndAwaitInFlight("silent");
  },
);

testInFakeTime(
  "a try without a reply is repeated, and cancel() waits for both",
  async () => {
    const { cleanUps } = away(0);
    let times = 0;
    let reply = () => {};
    cleanUps.startWithRetries("k", 60_000, () => {
      times++;
      return new Promise<void>((resolve) => reply = resolve);
    });
    const first = reply;
    await until("the try is repeated", () => times === 2);
    const cancelled = cleanUps.stopRetriesAndAwaitInFlight("k");
    let isSettled = false;
    void cancelled!.then(() => isSettled = true);
    reply();
    await settle();
    assertEquals(isSettled, false, "the first may be done yet");
    first();
    await cancelled;
  },
);

testInFakeTime(
  "done() with a time limit does not wait for a server that is down",
  async () => {
    const { addCleanUp, back, cleanUps } = away(0);
    let isUnresponsive = true;
    cleanUps.startWithRetries(
      "silent",
      60_000,
      () => isUnresponsive ? new Promise(() => {}) : Promise.resolve(),
    );
    await cleanUps.waitUntilEmptyOrGiveUp(1);
    addCleanUp("k");
    await settle();
    // The server is known to be down, so there is nothing to wait for.
    await cleanUps.waitUntilEmptyOrGiveUp(2 ** 30);
    isUnresponsive = false;
    back();
    await cleanUps.waitUntilEmptyOrGiveUp();
    assert(cleanUps.isEmpty);
  },
);

test("a clean-up continues however many connections of a pool are unresponsive", async () => {
  using clock = installFakeTime();
  const cleanUps = new CleanUps(() => false);
  let unresponsive = 5;
  const attempt = () =>
    new Promise<void>((resolve) => unresponsive-- > 0 || resolve());
  cleanUps.startWithRetries("k", 600_000, attempt);
  await clock.tickAsync(40_000);
  assert(cleanUps.isEmpty);
});

test("few clean-ups are sent twice while they wait in a busy client", async () => {
  using clock = installFakeTime();
  const cleanUps = new CleanUps(() => false);
  const sent: number[] = [];
  let busyUntil = 0;
  for (let nth = 1; nth <= 100; nth++) {
    cleanUps.startWithRetries(`${nth}`, 600_000, () => {
      const isLost = nth === 25 && !sent.includes(nth);
      sent.push(nth);
      busyUntil = Math.max(busyUntil, performance.now()) + 100;
      const ms = busyUntil - performance.now();
      return new Promise((resolve) => isLost || setTimeout(resolve, ms));
    });
  }
  await clock.tickAsync(12_000);
  assert(cleanUps.isEmpty);
  assert(sent.length < 120, `${sent.length} were sent`);
});

test("a refused clean-up is not repeated just because others succeed", async () => {
  using clock = installFakeTime();
  const cleanUps = new CleanUps(() => false);
  const refusal = new LockBackendError("k", "No", undefined, "WRONGTYPE");
  let sent = 0;
  cleanUps.startWithRetries(
    "refused",
    60_000,
    () => (sent++, Promise.reject(refusal)),
  );
  for (let i = 0; i < 10; i++) {
    cleanUps.startWithRetries(`${i}`, 60_000, () => Promise.resolve());
    await clock.tickAsync(0);
  }
  assertEquals(sent, 1);
});
