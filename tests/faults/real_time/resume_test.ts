/** Resumed locks in real time: renewals and `maxHoldMs`. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  type LockEvent,
  type LockJSON,
  type LockOptions,
  type LockTarget,
  redis,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import { type ClientKind, clients } from "../../support/redis/clients.ts";
import { type Script, spawnScript } from "../../support/processes/process.ts";
import { useRedis } from "../../support/servers.ts";
import { loadClientsFirst } from "../../support/redis/load_clients.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const GIVER = new URL("../../support/programs/giver.ts", import.meta.url);
const server = useRedis();

/** Starts a process that acquires `key`, and hands it over on request. */
function spawnGiver(kind: ClientKind, key: string, options: LockOptions) {
  return spawnScript(GIVER, [
    ...[kind.name, server.url, key],
    JSON.stringify(options),
  ]);
}

/** Requests the hand-over. Returns the lock's JSON, and the state of the giver's handle. */
async function take(giver: Script) {
  giver.send("give");
  const { message, after } = await giver.next("gave");
  return { message: String(message), after };
}

const exists = (key: string) => server.command("EXISTS", key);
const leftMs = async (key: string) => Number(await server.command("PTTL", key));

const tests: [name: string, fn: () => Promise<void>][] = [];

for (const kind of clients) {
  if (kind.name !== "ioredis" && kind.name !== "redis") continue;
  /** Adds a test that has its own client and key. */
  const it = (
    sentence: string,
    fn: (on: LockTarget, key: string) => Promise<void>,
  ) =>
    tests.push([`${kind.name}: ${sentence}`, async () => {
      await using opened = await kind.open(server.url);
      await fn(opened.client, `resume:${kind.name}:${sentence}`);
    }]);

  it(
    "a resumed lock outlives the process that handed it over",
    async (on, key) => {
      await using giver = spawnGiver(kind, key, {
        ttl: 10,
        autoExtend: true,
        fencing: true,
        label: "giver",
      });
      const { fencingToken } = await giver.next("held");
      const { message, after } = await take(giver);
      assertEquals(after, {
        isAcquired: false,
        remainingMs: 0,
        aborted: true,
        standing: "LOCK_NOT_HELD",
        freed: false,
      });
      const events: LockEvent[] = [];
      const here = redis(on as IoredisClient, {
        onEvent: (event) => events.push(event),
      });
      const lock = await DistributedLock.resume(here, message);
      const { signal } = lock;
      giver.kill();
      assertEquals((await giver.exited).signal, "SIGKILL");
      assertEquals(lock.key, key);
      assertStrictEquals(lock.fencingToken, fencingToken);
      // A renewal is due after a third of a lease.
      await until("more than a lease has passed", () => events.length >= 4);
      const types = [...new Set(events.map(({ type }) => type))];
      assertEquals(types, ["extended"]);
      assertEquals(events[0].label, "giver");
      lock.assertHeld();
      assertFalse(signal.aborted);
      const { held, label } = await inspectLock(on, key);
      assertEquals([held, label], [true, "giver"]);
      const refused = await acquireLock(on, key, { throwOnFail: false });
      assertStrictEquals(refused, null);
      assertEquals(await lock.release(), true);
      assertEquals(await exists(key), 0);
      const next = await acquireLock(on, key, { fencing: true });
      assert(
        next.fencingToken! > Number(fencingToken),
        "the token did not increase",
      );
      await next.release();
    },
  );

  it("a resumed lock inherits the rest of maxHoldMs", async (on, key) => {
    const maxHoldMs = 12_000;
    const options = { ttl: 10, autoExtend: true, maxHoldMs };
    await using giver = spawnGiver(kind, key, options);
    await giver.next("held");
    const heldSince = performance.now();
    // Without a renewal, the lease ends within 10 s of `heldSince`.
    const endsAt = async () => performance.now() + await leftMs(key);
    await until(
      "the lock is renewed",
      async () => await endsAt() > heldSince + 10_100,
    );
    const heldMs = performance.now() - heldSince;
    // The time between handOver() and resume() counts too.
    const takenAt = performance.now();
    const { message } = await take(giver);
    const { maxHoldMs: leftToHoldMs }: LockJSON = JSON.parse(message);
    assert(leftToHoldMs! > 0 && leftToHoldMs! <= maxHoldMs - heldMs);
    const lock = await DistributedLock.resume(on, message);
    const { signal } = lock;
    await until("maxHoldMs has passed", () => signal.aborted);
    assertEquals(signal.reason.reason, "max-hold");
    assert(performance.now() - takenAt >= leftToHoldMs!, "too soon");
    await lock.release();
    assertEquals(await exists(key), 0);
  });
}

loadClientsFirst();
test.sideBySide(tests);
