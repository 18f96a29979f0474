/** Every span ends, with the outcome that dashboards rely on. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  forceRelease,
  inspectLock,
  lead,
  LockBackendError,
  LockLostError,
  type LockTarget,
  once,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { idempotent, streamWithLock } from "@dreamer/utils/lock/http";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { storedResultsFeature } from "../../../../src/backends/redis/features/results.ts";
import { resolveBackend } from "../../../../src/api/connect.ts";
import { useBackends } from "../../../support/backends.ts";
import { counter, post } from "../../../support/idempotent.ts";
import { openTelemetry } from "../../../support/telemetry.ts";
import { stub } from "../../../support/stub.ts";
import { test } from "../../../support/test.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { until } from "../../../support/time/until.ts";

const { onEachBackend } = useBackends();
const KEY = "lock:order:7";
const PATIENT = { waitMs: 20_000 };
const FAILED = "failed LOCK_BACKEND error";

/** Makes one method reject as a server would, until the result is disposed. */
function breaking<T extends object>(object: T, name: keyof T): Disposable {
  const method = object[name];
  const error = new LockBackendError(KEY, "refused", undefined, "NOPERM");
  Object.assign(object, { [name]: () => Promise.reject(error) });
  return { [Symbol.dispose]: () => void (object[name] = method) };
}

const resultsOf = (on: LockTarget) =>
  resolveBackend(on, storedResultsFeature).results!;
const fail = () => Promise.reject(new RangeError("out of stock"));

onEachBackend(
  "a wait is acquired, refused, cancelled or failed",
  async (here, there, key) => {
    const holder = await acquireLock(there, key);
    using spans = openTelemetry();
    await acquireLock(here, key, { throwOnFail: false });
    await assertRejects(() => acquireLock(here, key));
    const stop = new AbortController();
    const waiting = acquireLock(here, key, { ...PATIENT, signal: stop.signal });
    stop.abort();
    await assertRejects(() => waiting);
    await holder.release();
    await withLock(here, key, () => {}, PATIENT);
    using _ = breaking(resolveBackend(here), "tryAcquire");
    await assertRejects(() => acquireLock(here, key), LockBackendError);
    assertEquals(spans.outcomes("acquire"), [
      "refused",
      "refused",
      "cancelled",
      "acquired",
      FAILED,
    ]);
  },
);

onEachBackend(
  "a hold is released, even if its function throws",
  async (here, _, key) => {
    using spans = openTelemetry();
    await withLock(
      here,
      key,
      () => assertEquals(spans.outcomes("hold"), ["open"]),
    );
    await assertRejects(() => withLock(here, key, fail), RangeError);
    assertEquals(spans.outcomes("hold"), ["released", "released"]);
  },
);

onEachBackend(
  "a hold is handed over, and continues in a new span",
  async (here, there, key) => {
    using spans = openTelemetry();
    const json = (await acquireLock(here, key)).handOver();
    assertEquals(spans.outcomes("hold"), ["handed_over"]);
    await (await DistributedLock.resume(there, json)).release();
    await assertRejects(
      () => DistributedLock.resume(there, json),
      LockLostError,
    );
    // The failed call cleans up in the background, which must finish before the client is closed.
    await releaseAll(there);
    assertEquals(spans.outcomes("hold"), ["handed_over", "released"]);
    assertEquals(spans.outcomes("acquire"), [
      "acquired",
      "acquired",
      "lost expired LOCK_LOST error",
    ]);
  },
);

onEachBackend(
  "a hold is lost, even if only its release reveals that",
  async (here, there, key) => {
    using spans = openTelemetry();
    const force = () => forceRelease(there, key);
    await assertRejects(() => withLock(here, key, force), LockLostError);
    assertEquals(spans.outcomes("hold"), ["lost deleted LOCK_LOST error"]);
  },
);

onEachBackend(
  "a shutdown cancels a hold and a wait, which is no error",
  async (here, there, key) => {
    await using _ = await acquireLock(there, `${key}:taken`);
    using spans = openTelemetry();
    await acquireLock(here, key);
    const waiting = assertRejects(() =>
      once(here, `${key}:taken`, () => 1, { keep: 0 })
    );
    await until("it waits", () => spans.named("acquire").length === 2);
    await releaseAll(here, { force: true });
    await waiting;
    assertEquals(spans.outcomes("hold"), ["cancelled"]);
    assertEquals(spans.outcomes("acquire"), ["acquired", "cancelled"]);
    assertEquals(spans.outcomes("once"), ["cancelled"]);
  },
);

onEachBackend("a hold has failed if its release has", async (here, _, key) => {
  using spans = openTelemetry();
  const lock = await acquireLock(here, key);
  {
    using _ = breaking(resolveBackend(here), "release");
    await assertRejects(() => lock.release(), LockBackendError);
  }
  await lock.release();
  assertEquals(spans.outcomes("hold"), [FAILED]);
  assertEquals((await spans.points("hold")).length, 1);
});

onEachBackend(
  "once() ran or was replayed, and has one hold",
  async (here, there, key) => {
    using spans = openTelemetry();
    const call = (on = here) => once(on, key, () => 1, { keep: 60 });
    await Promise.all([call(), call()]);
    await call(there);
    await assertRejects(
      () => once(here, `${key}:throws`, fail, { keep: 0 }),
      RangeError,
    );
    assertEquals(spans.outcomes("once"), [
      "ran",
      "replayed",
      "replayed",
      "ran",
    ]);
    assertEquals(spans.outcomes("hold"), ["released", "released"]);
  },
);

onEachBackend(
  "a wait of once() ends with another process's result",
  async (here, there, key) => {
    using spans = openTelemetry();
    let waiting: Promise<number> | undefined;
    await once(there, key, async () => {
      waiting = once(here, key, () => 2, { keep: 0 });
      await until(
        "it waits",
        async () => (await inspectLock(there, key)).waiting,
      );
      return 1;
    }, { keep: 0 });
    assertEquals(await waiting, 1);
    assertEquals(spans.outcomes("once"), ["ran", "replayed"]);
    assertEquals(spans.outcomes("acquire"), ["acquired", "replayed"]);
  },
);

onEachBackend(
  "once() is refused, cancelled or failed",
  async (here, there, key) => {
    await using _ = await acquireLock(there, key);
    using spans = openTelemetry();
    const impatient = { keep: 0, waitMs: 0, throwOnFail: false };
    await once(here, key, () => 1, impatient);
    const stop = new AbortController();
    const waiting = once(here, key, () => 1, { keep: 0, signal: stop.signal });
    // This call shares the attempt of the one before.
    await once(here, key, () => 1, impatient);
    stop.abort();
    await assertRejects(() => waiting);
    using _1 = breaking(resultsOf(here), "read");
    await assertRejects(
      () => once(here, key, () => 1, { keep: 0 }),
      LockBackendError,
    );
    assertEquals(spans.outcomes("once"), [
      "refused",
      "cancelled",
      "refused",
      FAILED,
    ]);
  },
);

onEachBackend(
  "idempotent work ran, or was replayed, refused or failed",
  async (here, there, key) => {
    using spans = openTelemetry();
    const options = { caller: "ann", key, waitMs: 0, onError() {} };
    const pay = (more = {}, work: () => unknown = () => "paid", on = here) =>
      runIdempotent<unknown>(on, work, { ...options, ...more });
    await assertRejects(() => pay({}, fail), RangeError);
    await pay(
      {},
      async () => void await assertRejects(() => pay({}, fail, there)),
    );
    await pay();
    await assertRejects(() => pay({ payload: "another" }));
    await pay({ key: `${key}:gone` }, () => new Date());
    await assertRejects(() => pay({ key: `${key}:gone` }));
    using _ = breaking(resultsOf(here), "read");
    await assertRejects(() => pay());
    assertEquals(spans.outcomes("idempotent"), [
      "ran",
      "ran",
      "refused IN_PROGRESS",
      "replayed",
      "refused KEY_REUSED",
      "ran",
      "refused RESPONSE_GONE",
      "failed UNAVAILABLE error",
    ]);
    assertEquals(spans.named("once"), []);
  },
);

onEachBackend(
  "a wrapped handler ran, or was replayed or refused",
  async (here, _, key) => {
    using spans = openTelemetry();
    const handle = idempotent(here, counter(), { caller: () => "ann" });
    for (const body of ["30", "30", "40"]) await handle(post(key, { body }));
    assertEquals(spans.outcomes("idempotent"), [
      "ran",
      "replayed",
      "refused KEY_REUSED",
    ]);
  },
);

const WAYS: Record<string, (on: Backend) => Promise<unknown>> = {
  "several keys": (on) => withLock(on, ["a", "b"], () => {}),
  "permits": (on) => withLock(on, KEY, () => {}, { permits: 2 }),
  "a quorum": (on) =>
    withLock(redlock([on, memory(), memory()]), KEY, () => {}, PATIENT),
  "a stream": async (on) =>
    await (await streamWithLock(on, KEY, () => new Response("hi"))).text(),
  "Redlock": (on) => new Redlock([on]).withLock(KEY, 10_000, () => {}),
  "RedisMutex": (on) =>
    new RedisMutex({ client: on }).withLock("a", () => Promise.resolve()),
  async "a custom owner"(on) {
    const lock = new DistributedLock(on, KEY, "mine", 10);
    await lock.acquire();
    await lock.release();
  },
  async "Upstash's Lock with a uuid"(on) {
    const lock = new Lock({ id: KEY, redis: on });
    await lock.acquire({ uuid: "mine" });
    await lock.release();
  },
};
for (const [name, use] of Object.entries(WAYS)) {
  test(`${name} gives one wait and one hold`, async () => {
    using spans = openTelemetry();
    await use(memory());
    assertEquals(spans.outcomes("acquire"), ["acquired"]);
    assertEquals(spans.outcomes("hold"), ["released"]);
  });
}

test("concurrent calls of acquire() on one handle share a hold", async () => {
  using spans = openTelemetry();
  const lock = new DistributedLock(memory(), KEY, "mine", 10);
  await Promise.all([lock.acquire(), lock.acquire()]);
  await lock.release();
  assertEquals(spans.outcomes("hold"), ["released"]);
});

test("a hold on several keys lasts until the last is released", async () => {
  using spans = openTelemetry();
  const on = memory();
  const release = on.release.bind(on);
  let resume: (() => void) | undefined;
  on.release = async (hold) => {
    if (hold.key === "b") await new Promise<void>((done) => resume = done);
    return await release(hold);
  };
  const running = withLock(on, ["a", "b"], () => {});
  await until(
    "the first is released",
    async () => resume && !(await inspectLock(on, "a")).held,
  );
  assertEquals(spans.outcomes("hold"), ["open"]);
  resume!();
  await running;
  assertEquals(spans.outcomes("hold"), ["released"]);
});

test("an extension doesn't end a hold", async () => {
  using spans = openTelemetry();
  await using lock = await acquireLock(memory(), KEY);
  await lock.extend();
  assertEquals(spans.outcomes("hold"), ["open"]);
});

test("a hold is cancelled if a shutdown has told its function to stop", async () => {
  using spans = openTelemetry();
  const on = memory();
  let releasing: Promise<unknown> | undefined;
  const untilAborted = ({ signal }: DistributedLock) =>
    new Promise((stop) => {
      signal.addEventListener("abort", stop);
      releasing = releaseAll(on, { abortAfterMs: 1 });
    });
  await assertRejects(() => withLock(on, KEY, untilAborted), LockLostError);
  await releasing;
  assertEquals(spans.outcomes("hold"), ["cancelled"]);
});

test("a hold ends at an expiry, and when its release gets no reply", async () => {
  using spans = openTelemetry();
  const clock = new FakeClock();
  const on = memory({ clock });
  await acquireLock(on, "expires", { ttl: 1 });
  await clock.advance(1_100);
  assertEquals(spans.outcomes("hold"), ["lost expired LOCK_LOST error"]);
  on.release = () => new Promise(() => {});
  const running = withLock(on, KEY, () => {});
  await clock.advance(30_000);
  await running;
  assertEquals(spans.outcomes("hold")[1], FAILED);
});

test("a hold ends if it is lost before its span starts", async () => {
  const on = memory({
    onEvent: ({ type }) =>
      type === "acquired" && releaseAll(on, { force: true }),
  });
  using spans = openTelemetry();
  const lock = await acquireLock(on, KEY);
  assertEquals(lock.isAcquired(), false);
  assertEquals(spans.outcomes("hold"), ["cancelled"]);
});

test("an error that is not the library's has the type _OTHER", async () => {
  using spans = openTelemetry();
  const on = stub(memory(), { tryAcquireFenced: undefined });
  await assertRejects(
    () => acquireLock(on, KEY, { fencing: true }),
    RangeError,
  );
  assertEquals(spans.outcomes("acquire"), ["failed _OTHER error"]);
});

test("lead() has no spans, because they would stay open for weeks", async () => {
  using spans = openTelemetry();
  await lead(memory(), KEY, () => {});
  assertEquals(spans.started, []);
});

test("stopping ends no span early, and starts no more", async () => {
  const spans = openTelemetry();
  await withLock(memory(), KEY, spans[Symbol.dispose]);
  await withLock(memory(), KEY, () => {});
  assertEquals(spans.outcomes(""), ["acquired", "released"]);
});

test("stopping replaced telemetry leaves the later one on", async () => {
  const earlier = openTelemetry();
  using later = openTelemetry();
  earlier[Symbol.dispose]();
  await withLock(memory(), KEY, () => {});
  assertEquals([earlier.started, later.outcomes("hold")], [[], ["released"]]);
});
