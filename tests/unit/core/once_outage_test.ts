/** Each caller of `once()` keeps its own `waitMs` and `signal` while the server fails. */
import { assertEquals } from "@std/assert";

import {
  type Backend,
  LockBackendError,
  once,
  type OnceOptions,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

/** A server whose reads fail with `reply` after `healthyReads`, until it is promoted. */
function scene(healthyReads: number, reply: string | undefined) {
  const clock = new FakeClock();
  const on: Backend = Object.assign(memory({ clock }), { isLocal: false });
  const results = on.results!;
  const { read } = results;
  results.read = (key) =>
    healthyReads-- > 0
      ? read.call(results, key)
      : Promise.reject(new LockBackendError(key, "failed", undefined, reply));
  const call = (options: OnceOptions = {}) => {
    const ending = once(on, "k", () => "ran", options)
      .catch((error) => error.reply ?? error.name);
    return () => Promise.race([ending, settle().then(() => "waits")]);
  };
  return { clock, on, call, promote: () => results.read = read };
}

test("a caller does not wait for longer because the first one does", async () => {
  const { clock, call, promote } = scene(0, "READONLY");
  const [first, second] = [call(), call({ waitMs: 200 })];
  await clock.advance(5_300);
  assertEquals([await first(), await second()], ["waits", "READONLY"]);
  promote();
  await clock.advance(300);
  assertEquals(await first(), "ran");
});

test("a caller does not give up because the first one does", async () => {
  const { clock, call, promote } = scene(0, "READONLY");
  const [first, second] = [call({ waitMs: 200 }), call()];
  await clock.advance(1_000);
  promote();
  await clock.advance(300);
  assertEquals([await first(), await second()], ["READONLY", "ran"]);
});

test("the error of a run reaches all callers, also after the first one's waitMs", async () => {
  const { clock, on, call } = scene(Infinity, undefined);
  const fail = () => Promise.reject(new LockBackendError("other", "failed"));
  const first = once(on, "k", fail, { waitMs: 0 }).catch(() => {});
  const second = call();
  await clock.advance(100);
  await first;
  assertEquals(await second(), "LockBackendError");
});

test("waitMs and signal end a call whose server fails between the grant and the run", async () => {
  const abort = new AbortController();
  const limited = scene(1, undefined);
  const aborted = scene(1, undefined);
  const ends = [
    limited.call({ waitMs: 500 }),
    aborted.call({ signal: abort.signal }),
  ];
  await limited.clock.advance(1_000);
  abort.abort();
  await aborted.clock.advance(1_000);
  assertEquals(
    await Promise.all(ends.map((end) => end())),
    ["LockBackendError", "AbortError"],
  );
});
