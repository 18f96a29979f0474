/** Today's client works in a project that still has a released revision of the exposed function. */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  fencedSet,
  forceRelease,
  forgetResult,
  inspectLock,
  listLocks,
  once,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { supabaseLocks } from "@dreamer/utils/lock/supabase";
import { Lock } from "@dreamer/utils/lock/upstash";
import { useProject } from "../../../support/supabase/project.ts";
import {
  operationsIn,
  RELEASED_FUNCTIONS,
} from "../../../support/supabase/revisions.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const { project, connect } = useProject();
const locks = () => supabaseLocks(connect());
const ttl = 600;

/** Together, these calls send every operation. Each gets an unused key, and checks its results. */
const CALLS: Record<string, (on: Backend, key: string) => Promise<void>> = {
  async hold(on, key) {
    const lock = await acquireLock(on, key, { ttl });
    await lock.extend(2 * ttl);
    assert((await inspectLock(on, key)).remainingMs! > ttl * 1_000);
    const listed = [];
    for await (const info of listLocks(on, key)) listed.push(info.key);
    assertEquals(listed, [key]);
    const resumed = await DistributedLock.resume(on, lock.handOver());
    assertEquals(await resumed.release(), true);
  },

  async severalKeys(on, key) {
    const lock = await acquireLock(on, [`${key}:a`, `${key}:b`], { ttl });
    assertEquals(await lock.release(), true);
  },

  async wait(on, key) {
    const holder = await acquireLock(locks(), key, { ttl });
    const countWaiters = async () => (await inspectLock(on, key)).waiting;
    const controller = new AbortController();
    const options = { waitMs: 60_000, signal: controller.signal };
    const waiting = acquireLock(on, key, options).catch((reason) => reason);
    await until("it waits", async () => await countWaiters() === 1);
    controller.abort("enough");
    assertEquals(await waiting, "enough");
    await until("it has left", async () => await countWaiters() === 0);
    assertEquals(await forceRelease(on, key), true);
    assertEquals(await holder.release(), false);
  },

  async relativeExtension(on, key) {
    const lock = new Lock({ id: key, redis: on, lease: ttl * 1_000 });
    assertEquals(await lock.acquire(), true);
    assertEquals(await lock.extend(1_000), true);
    assertEquals(await lock.getStatus(), "ACQUIRED");
    assertEquals(await lock.release(), true);
  },

  async fencing(on, key) {
    const lock = await acquireLock(on, key, { ttl, fencing: true });
    const token = lock.fencingToken! + 1;
    // Only a quorum calls this member.
    const hold = { key, owner: lock.owner };
    assertEquals(await on.raiseFence!(hold, token), "done");
    assertEquals(await fencedSet(on, `${key}:value`, "new", token), true);
    assertEquals(await fencedSet(on, `${key}:value`, "old", token - 1), false);
    assertEquals(await lock.release(), true);
  },

  async results(on, key) {
    assertEquals(await once(on, key, () => "first", { keep: ttl }), "first");
    assertEquals(await once(on, key, () => "second", { keep: 0 }), "first");
    assertEquals(await forgetResult(on, key), true);
  },

  async check(on) {
    const { findings } = await checkSetup(on);
    assert(findings.every(({ level }) => level !== "danger"));
  },
};

for (const [index, statement] of RELEASED_FUNCTIONS.entries()) {
  const revision = index + 1;
  test(`the client can send every operation to revision ${revision} of the function`, async () => {
    await project.owner.query(statement);
    await project.api.reload();
    const { operations } = project.api;
    const before = operations.length;
    for (const [name, call] of Object.entries(CALLS)) {
      await call(locks(), `${name}:${revision}`);
    }
    const sent = new Set(operations.slice(before));
    assertEquals([...sent].sort(), operationsIn(statement));
  });
}
