/** The clean-up after a failed attempt frees its keys, but never a later hold of the same owner. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type CommandFunction,
  LockBackendError,
  redis,
} from "@dreamer/utils/lock";
import { generatedOwner } from "../../../../support/owner.ts";
import type { RedisAdapter } from "../../../../../src/backends/redis/clients/adapter.ts";
import { OrphanCleaner } from "../../../../../src/backends/redis/recovery/orphans.ts";
import { settle } from "../../../../support/time/fake_clock.ts";
import {
  installFakeTime,
  testInFakeTime,
} from "../../../../support/time/fake_time.ts";
import { isRightsCheck } from "../../../../support/redis/rights_check.ts";
import { test } from "../../../../support/test.ts";
import { until } from "../../../../support/time/until.ts";

testInFakeTime(
  "a clean-up does not free the next hold of the same owner",
  async () => {
    // A server whose requests can arrive in any order, like those sent over HTTP.
    const held = new Map<string, string>();
    let isFirst = true;
    const late: (() => void)[] = [];
    const send: CommandFunction = async ([name, ...args]) => {
      if (isRightsCheck([name, ...args])) return [];
      if (name === "SET") {
        if (isFirst) {
          isFirst = false;
          throw new Error("the request got lost");
        }
        const [key, owner] = args;
        if (held.has(key)) return null;
        held.set(key, owner);
        return "OK";
      }
      // Every other command is a release, which is delayed until the test lets it through.
      await new Promise<void>((go) => late.push(go));
      const [, , key, , owner] = args;
      return held.get(key) === owner ? Number(held.delete(key)) : 0;
    };
    const backend = redis(send);
    const claim = { key: "k", owner: generatedOwner(10_000), ttlMs: 10_000 };
    const failed = await backend.tryAcquire(claim).catch((error) => error.code);
    assertEquals(failed, "LOCK_BACKEND");
    const again = backend.tryAcquire(claim);
    while (late.length === 0) await settle();
    for (const go of late.splice(0)) go();
    assertEquals((await again).granted, true);
    for (const go of late.splice(0)) go();
    await settle();
    assertEquals(held.get("k"), claim.owner);
  },
);

testInFakeTime(
  "a fenced attempt waits for the clean-up of the same owner",
  async () => {
    const sent: string[] = [];
    const late: (() => void)[] = [];
    const send: CommandFunction = async (words) => {
      if (isRightsCheck(words)) return [];
      const [, , count, ...args] = words;
      const isRelease = args.length === Number(count) + 1;
      sent.push(isRelease ? "release" : "acquire");
      if (isRelease) await new Promise<void>((go) => late.push(go));
      else if (sent.length === 1) throw new Error("the request got lost");
      return isRelease ? 0 : [1, 7];
    };
    const on = redis(send);
    const claim = { key: "k", owner: "mine", ttlMs: 10_000 };
    const acquire = () => on.tryAcquireFenced!(claim);
    await assertRejects(acquire, LockBackendError);
    while (late.length === 0) await settle();
    const again = acquire();
    await settle();
    assertEquals(sent, ["acquire", "release"]);
    for (const go of late.splice(0)) go();
    assertEquals((await again).granted, true);
    assertEquals(sent, ["acquire", "release", "acquire"]);
  },
);

testInFakeTime(
  "an attempt that was queued in a transaction is cleaned up",
  async () => {
    const released: string[] = [];
    const on = redis((words) => {
      if (isRightsCheck(words)) return Promise.resolve([]);
      const [name, , count, ...args] = words;
      if (name === "SET") return Promise.resolve("QUEUED");
      released.push(args[Number(count)]);
      return Promise.resolve(1);
    });
    const claim = { key: "k", owner: "mine", ttlMs: 10_000 };
    await assertRejects(() => on.tryAcquire(claim), LockBackendError);
    while (released.length === 0) await settle();
    assertEquals(released, ["mine"]);
  },
);

testInFakeTime(
  "all keys are cleaned up if the reply to an attempt for several is lost",
  async () => {
    const held = new Map<string, string>();
    let isFirst = true;
    const send: CommandFunction = (words) => {
      if (isRightsCheck(words)) return Promise.resolve([]);
      const [, , count, ...rest] = words;
      const keys = rest.slice(0, Number(count));
      const args = rest.slice(Number(count));
      if (isFirst) {
        isFirst = false;
        // Each lock has four keys, and an argument whose third field is the owner.
        for (const [i, member] of args.entries()) {
          held.set(keys[4 * i], member.split(" ")[2]);
        }
        return Promise.reject(new Error("the answer got lost"));
      }
      const [key] = keys;
      const isOurs = held.get(key) === args[0];
      return Promise.resolve(isOurs ? Number(held.delete(key)) : 0);
    };
    const keys = ["a", "b", "c"];
    await assertRejects(() => acquireLock(send, keys), LockBackendError);
    await until("all keys are released", () => held.size === 0);
  },
);

const MASTERS = {
  shows: { masterOf: (slot: number) => `${slot >> 13}` },
  hides: {},
};

/**
 * Sets up two masters, for the tags `{a}` and `{b}`. The first is down, with 100 pending clean-ups.
 */
function withOneAway(masters: Partial<RedisAdapter>) {
  const clock = installFakeTime();
  const away = new Set(["a"]);
  const failed: string[] = [];
  const done: string[] = [];
  const port: RedisAdapter = {
    isCluster: true,
    ...masters,
    setIfAbsent: () => Promise.reject(new Error("not asked for")),
    eval(_, [key]) {
      const isAway = away.has(key.slice(1, key.indexOf("}")));
      (isAway ? failed : done).push(key);
      return isAway ? Promise.reject(new Error("away")) : Promise.resolve(1);
    },
  };
  const leftovers = new OrphanCleaner(port);
  const claimOf = (key: string) => ({ key, owner: "me", ttlMs: 60_000 });
  const discard = (key: string) =>
    leftovers.releaseAndDequeueInBackground(claimOf(key));
  for (let i = 0; i < 100; i++) discard(`{a}${i}`);
  return {
    clock,
    away,
    failed,
    done,
    discard,
    [Symbol.dispose]: () => clock.uninstall(),
  };
}

for (const [how, masters] of Object.entries(MASTERS)) {
  const client = `a client that ${how} its masters`;

  test(`${client} sends few clean-ups to a master that is down, and all of them when it is back`, async () => {
    using it = withOneAway(masters);
    for (let i = 0; i < 10; i++) {
      it.discard(`{b}${i}`);
      await it.clock.tickAsync(1_000);
    }
    assert(it.failed.length < 100 + 60, `${it.failed.length} were sent`);
    it.away.clear();
    await it.clock.tickAsync(200);
    assertEquals(it.done.length, 110);
  });
}
