/** The callers of one process share an attempt, but keep their own time limits. */
import { assertEquals, assertRejects } from "@std/assert";

import { memory } from "@dreamer/utils/lock/memory";
import { LockNotAcquiredError } from "../../../../src/core/common/errors.ts";
import {
  type AttemptOutcome,
  type CallerSettings,
  joinOrStartAttempt,
} from "../../../../src/api/once/shared_attempts.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";

/** Sets up callers that share attempts, which the test starts and finishes explicitly. */
function scene() {
  const clock = new FakeClock();
  const backend = memory({ clock });
  const attempts: {
    readonly waitMs: number;
    readonly begin: () => void;
    readonly end: (outcome: AttemptOutcome) => void;
  }[] = [];
  const call = (settings: CallerSettings) =>
    joinOrStartAttempt(
      backend,
      "key",
      settings,
      (waitMs, { markFirstReadDone: begin }) =>
        new Promise((end) => attempts.push({ waitMs, begin, end })),
    );
  return { clock, attempts, call };
}

const done: AttemptOutcome = { type: "done", value: "result" };

test("a caller with waitMs 0 still gets the result of a shared look-up", async () => {
  const { clock, attempts, call } = scene();
  const calls = [call({ waitMs: Infinity }), call({ waitMs: 0 })];
  await clock.advance(1_000);
  attempts[0].end(done);
  assertEquals(await Promise.all(calls), [done, done]);
  assertEquals(attempts.length, 1);
});

test("a caller leaves when its time is up, and the attempt continues", async () => {
  const { clock, attempts, call } = scene();
  const first = call({ waitMs: Infinity });
  const second = call({ waitMs: 50 });
  attempts[0].begin();
  await clock.advance(60);
  assertEquals(await second, undefined);
  attempts[0].end(done);
  assertEquals(await first, done);
});

test("if a caller gives up, the next one makes an attempt with its remaining time", async () => {
  const { clock, attempts, call } = scene();
  const taken: AttemptOutcome = {
    type: "taken",
    error: new LockNotAcquiredError("key", "taken"),
  };
  const calls = [100, 500, 900].map((waitMs) => call({ waitMs }));
  attempts[0].begin();
  await clock.advance(100);
  attempts[0].end(taken);
  assertEquals(await calls[0], taken);
  await settle();
  assertEquals(attempts.map(({ waitMs }) => waitMs), [100, 400]);
  attempts[1].end(done);
  assertEquals(await Promise.all(calls.slice(1)), [done, done]);
});

test("a caller whose signal aborts leaves immediately", async () => {
  const { attempts, call } = scene();
  const first = call({ waitMs: Infinity });
  const end = new AbortController();
  const second = call({ waitMs: Infinity, signal: end.signal });
  end.abort(new Error("gone"));
  await assertRejects(() => second, Error, "gone");
  await assertRejects(
    () => call({ waitMs: Infinity, signal: end.signal }),
    Error,
    "gone",
  );
  attempts[0].end(done);
  assertEquals([await first, attempts.length], [done, 1]);
});
