/** Tries a backend that has only the required members, and a wrapped backend. */
import {
  assertEquals,
  assertMatch,
  assertRejects,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  forgetResult,
  inspectLock,
  LockBackendError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Lock } from "@dreamer/utils/lock/upstash";
import pg from "pg";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { minimalBackend } from "../../../examples/minimal_backend.ts";
import { freePort } from "../../support/network/ports.ts";
import { test } from "../../support/test.ts";

test("a lock can't be handed over on a backend that can't change its owner", async () => {
  const on = minimalBackend(new FakeClock());
  const lock = await acquireLock(on, "k");
  const { message } = assertThrows(() => lock.handOver(), TypeError);
  assertMatch(message, /^Cannot hand over "k": .+ a map/);
  lock.assertHeld();
  const json = { key: "k", owner: lock.owner, ttl: 30, autoExtend: false };
  await assertRejects(() => DistributedLock.resume(on, json), TypeError);
  await lock.release();
});

test("a waiting call on a backend behind a Proxy with unbound methods rejects, and doesn't end the process", async () => {
  // The pool never connects, because every method fails for its wrong `this`.
  const backend = postgres(
    new pg.Pool({ host: "127.0.0.1", port: await freePort() }),
  );
  const lazy = new Proxy({}, { get: (_, name) => Reflect.get(backend, name) });
  await assertRejects(
    () => acquireLock(lazy as typeof backend, "k", { waitMs: 1_000 }),
    Error,
  );
});

test("a custom backend may have fields of its own, whatever their names", async () => {
  const fields = {
    queue: [],
    servers: ["a", "b"],
    label: 7,
    copyForRequest: "none",
  };
  const on = Object.assign(minimalBackend(), fields as object);
  const work = () => withLock(on, "k", () => "ran", { waitMs: 60_000 });
  assertEquals(await Promise.all([work(), work()]), ["ran", "ran"]);
  await releaseAll(on);
});

test("a custom backend may get further members after its first use", async () => {
  const on = minimalBackend();
  await withLock(on, "k", () => {});
  const { results } = memory();
  Object.assign(on, { results, inspect: () => Promise.resolve({}) });
  assertEquals((await inspectLock(on, "k")).held, false);
  assertEquals(await forgetResult(on, "k"), false);
});

test("releaseAll() covers the classes that keep a custom backend for later calls", async () => {
  const on = minimalBackend();
  assertEquals(await new Lock({ id: "a", redis: on }).acquire(), true);
  await new Redlock([on]).acquire("b", 60_000);
  assertEquals((await releaseAll(on, { force: true })).released, 2);
  const late = new Lock({ id: "c", redis: on });
  await assertRejects(() => late.acquire(), LockBackendError);
});
