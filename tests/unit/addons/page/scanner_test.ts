/** In a Worker, whose requests can't share a promise, the status page still runs one scan at a time. */
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import { memory } from "@dreamer/utils/lock/memory";
import { Scanner } from "../../../../src/addons/page/scanner.ts";
import { assertPending } from "../../../support/pending.ts";
import { test } from "../../../support/test.ts";

/** Returns the scanner of a Worker. Each scan runs until the test calls its entry in `scans`. */
function startWorker() {
  const clock = FakeTimers.install({ toFake: ["performance"] });
  const scans: (() => void)[] = [];
  const scan = () => new Promise<void>((finish) => scans.push(finish));
  const scanner = new Scanner(memory(), scan, true);
  const searchOf = (id: string) => ({
    id,
    at: performance.now(),
    isUrgent: true,
  });
  return {
    clock,
    scans,
    press: (id: string) =>
      scanner.scanIfDueAndWaitBriefly(searchOf(id), performance.now()),
    statusOf: (id: string) => scanner.statusFor(searchOf(id)),
    [Symbol.dispose]: () => void clock.uninstall(),
  };
}

test("in a Worker, only the request that has started a scan waits for it", async () => {
  using worker = startWorker();
  const first = worker.press("a");
  await worker.press("b");
  await assertPending(first);
  assertEquals(worker.scans.length, 1);
  worker.scans[0]();
  await first;
  assertEquals(worker.statusOf("a").hasScanned, true);
  assertEquals(worker.statusOf("b").hasScanned, false);
});

test("in a Worker, a scan that was cancelled with its request is reported and repeated", async () => {
  using worker = startWorker();
  void worker.press("a");
  worker.clock.tick(5_000);
  const second = worker.press("b");
  assertEquals(
    worker.statusOf("a").scanError,
    "the scan did not finish within its request",
  );
  worker.scans[1]();
  await second;
  assertEquals(worker.statusOf("b").hasScanned, true);
});

test("in a Worker, a scan of a large server isn't taken for a cancelled one", async () => {
  using worker = startWorker();
  const first = worker.press("a");
  worker.clock.tick(10_000);
  worker.scans[0]();
  await first;
  worker.clock.tick(1);
  const second = worker.press("b");
  worker.clock.tick(15_000);
  await worker.press("c");
  assertEquals(worker.scans.length, 2);
  worker.scans[1]();
  await second;
});
