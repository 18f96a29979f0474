/** Fencing, on any backend: each token is greater than the last. */
import {
  assert,
  assertEquals,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import { acquireLock, DistributedLock, fencedSet } from "@dreamer/utils/lock";
import { type LockSuite, passUntil } from "../lock_suite.ts";
import type { WaitSuite } from "../wait_suite.ts";

/** Registers the cases with one client. */
export function lockCases(
  { name, testOptional, testOptionalOnFakeClock }: LockSuite,
): void {
  testOptionalOnFakeClock(
    "fencing tokens grow with each hold, however the last one ended",
    async ({ on, key, others, pass }) => {
      const tokens: number[] = [];
      const acquire = async (ttl = 10) => {
        const lock = await acquireLock(on, key, { ttl, fencing: true });
        assert(Number.isSafeInteger(lock.fencingToken));
        tokens.push(lock.fencingToken!);
        return lock;
      };
      await (await acquire()).release();
      await others.delete(await acquire());
      const lock = await acquire(0.4);
      await passUntil(pass, () => Promise.resolve(!lock.isAcquired()));
      await pass(20);
      await using last = await acquire();
      const refused = await acquireLock(on, key, {
        fencing: true,
        throwOnFail: false,
      });
      assertStrictEquals(refused, null);
      assertEquals(tokens, [...tokens].sort((a, b) => a - b));
      assertEquals(new Set(tokens).size, tokens.length);
      assertEquals(last.fencingToken, tokens.at(-1));
      const plain = new DistributedLock(on, `${key}:plain`, "v", 5);
      assertEquals(plain.fencingToken, undefined);
    },
  );

  testOptional(
    "fencedSet() refuses an older token, and accepts the same token again",
    async ({ on, key, pass }) => {
      const target = `{${key}}:target`;
      if (name.startsWith("redlock")) {
        await assertRejects(() => fencedSet(on, target, "b", 7), TypeError);
        return;
      }
      assertEquals(await fencedSet(on, target, "b", 7, { ttl: 20 }), true);
      assertEquals(await fencedSet(on, target, "a", 6, { ttl: 20 }), false);
      assertEquals(await fencedSet(on, target, "c", 7, { ttl: 20 }), true);
      assertEquals(await fencedSet(on, target, "d", 8, { ttl: 0.001 }), true);
      await pass(20);
      // The last token has expired together with the value.
      assertEquals(await fencedSet(on, target, "e", 1, { ttl: 0.001 }), true);
      await pass(20);
    },
  );
}

/** Registers the cases with waiters. */
export function waitCases({ test }: WaitSuite): void {
  test("fencing tokens rise from each holder to the next", async (it) => {
    const { wait, hold, here, there, served, untilQueued, key } = it;
    const tokens: number[] = [];
    const recordToken = async (lock: DistributedLock) => {
      tokens.push(lock.fencingToken!);
      await lock.release();
    };
    const holder = await hold({ fencing: true });
    tokens.push(holder.fencingToken!);
    const all = [here, there, here, there].flatMap((side) =>
      [16, 16, 2, 0].map((localTurns) =>
        wait(side, { localTurns, fencing: true }).then(recordToken)
      )
    );
    // Each token needs its own grant, so every waiter has its own entry in the queue.
    await untilQueued(key, 16);
    await holder.release();
    await served(Promise.all(all));
    await recordToken(await hold({ fencing: true }));
    assertEquals(tokens.length, 18);
    assert(tokens.every(Number.isSafeInteger), `${tokens}`);
    tokens.reduce((last, token) => {
      assert(token > last, `${tokens}`);
      return token;
    }, 0);
  });
}
