/** Work that belongs to no single request never joins a request's trace. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, once } from "@dreamer/utils/lock";
import type { QueueListener } from "../../../../src/core/backend/server_queue.ts";
import { memory } from "@dreamer/utils/lock/memory";
import { PostgresBackend } from "../../../../src/backends/postgres/backend.ts";
import type { SubscriptionListener } from "../../../../src/backends/shared/connections.ts";
import { Subscription } from "../../../../src/backends/shared/subscription.ts";
import { resolveBackend } from "../../../../src/api/connect.ts";
import { useBackends } from "../../../support/backends.ts";
import { echoing } from "../../../support/postgres/echoing.ts";
import { openTelemetry } from "../../../support/telemetry.ts";
import { test } from "../../../support/test.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { until } from "../../../support/time/until.ts";
import { withClock } from "../../../support/time/with_clock.ts";

const { onEachBackend } = useBackends();
const KEY = "lock:order:7";

onEachBackend("renewals run outside any span", async (here, _, key) => {
  using spans = openTelemetry();
  const backend = resolveBackend(here);
  const { extend } = backend;
  const active: unknown[] = [];
  backend.extend = (...args) => {
    active.push(spans.activeId());
    return extend.apply(backend, args);
  };
  using _1 = { [Symbol.dispose]: () => void (backend.extend = extend) };
  const clock = new FakeClock();
  await spans.inRequest(async () => {
    const lock = await acquireLock(withClock(backend, clock), key, {
      autoExtend: true,
    });
    // The timer fires in the request's context, as a real one does that the request has set.
    await clock.advance(10_500);
    await lock.release();
  });
  assertEquals(active, [undefined]);
});

test("a notification is handled outside the span that opened the subscription", () => {
  using spans = openTelemetry();
  let connection: SubscriptionListener | undefined;
  const listen = (_: string, listener: SubscriptionListener) => {
    connection = listener;
    return () => {};
  };
  const subscription = new Subscription({ listen }, () => ({ type: "resync" }));
  const active: unknown[] = [];
  const onResync = () => void active.push(spans.activeId());
  subscription.subscribe({ onResync, onSubscribed() {} } as QueueListener);
  connection!.onReady();
  active.length = 0;
  spans.inRequest(() => connection!.onMessage("look"));
  subscription.unsubscribe();
  assertEquals(active, [undefined]);
});

test("PostgreSQL's releases are flushed outside any span", async () => {
  using spans = openTelemetry();
  const active: unknown[] = [];
  const backend = new PostgresBackend(echoing({
    call(sql) {
      const isFlush = sql.includes("emit_message");
      if (isFlush) active.push(spans.activeId());
      const reply = isFlush ? [] : { verdict: "done", isHurried: true };
      return Promise.resolve(JSON.stringify(reply));
    },
    run: () => Promise.resolve(undefined),
  }));
  await spans.inRequest(() => backend.release({ key: KEY, owner: "mine" }));
  await until("it is flushed", () => active.length > 0);
  assertEquals(active, [undefined]);
});

test("the refresh of a stale result has no span, because no request waits for it", async () => {
  const on = memory();
  const options = { keep: 0, stale: 60 };
  await once(on, KEY, () => 1, options);
  using spans = openTelemetry();
  let refreshing: Promise<unknown> | undefined;
  const waitUntil = (work: Promise<unknown>) => void (refreshing = work);
  assertEquals(await once(on, KEY, () => 2, { ...options, waitUntil }), 1);
  assert(refreshing);
  await refreshing;
  assertEquals(spans.outcomes(""), ["replayed"]);
});
