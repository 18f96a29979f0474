/** The results and options of `acquireLock()` and `withLock()`, on real servers. */
import { assert, assertEquals, assertFalse } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  type LockOptions,
} from "@dreamer/utils/lock";
import { runCases, useStores } from "../contracts/stores.ts";
import { test } from "../support/test.ts";
import * as cases from "../contracts/cases/api.ts";

const stores = useStores();
runCases(stores, cases);

let serial = 0;
const newKey = () => `options:${++serial}`;

const goodOptions: [
  what: string,
  options: LockOptions & { throwOnFail?: true | undefined },
][] = [
  ["the longest ttl that is allowed", { ttl: 9007199254740 }],
  ["a ttl that no float can hold exactly", { ttl: 16.1 }],
  ["a label of 200 characters", { label: "x".repeat(200) }],
  ["a label of many bytes per character, and of control characters", {
    label: "\u{1F512}\0\r\n:".repeat(30),
  }],
  ["undefined for every option", {
    ttl: undefined,
    signal: undefined,
    throwOnFail: undefined,
    errorMessage: undefined,
    label: undefined,
    waitMs: undefined,
    autoExtend: undefined,
    maxHoldMs: undefined,
    graceMs: undefined,
    localTurns: undefined,
    fencing: undefined,
  }],
  ["an unlimited wait for a free key", { waitMs: Infinity, localTurns: 0 }],
];

for (const { name, lockWorld } of stores) {
  for (const [what, options] of goodOptions) {
    test(`${name}: acquireLock() accepts ${what}`, async () => {
      await using world = await lockWorld();
      const key = newKey();
      const lock = await acquireLock(world.on, key, options);
      const { remainingMs = 0, label } = await inspectLock(world.on, key);
      assert(
        remainingMs > 0 && remainingMs <= (options.ttl ?? 30) * 1000,
        `${remainingMs}`,
      );
      assertEquals(label, options.label);
      assertEquals(await lock.release(), true);
      assertFalse((await inspectLock(world.on, key)).held);
    });
  }

  test(`${name}: a lock on several keys has no token without fencing, and can be resumed`, async () => {
    await using world = await lockWorld();
    const lock = await acquireLock(world.on, [`${name}:1`, `${name}:2`]);
    assertEquals(lock.fencingToken, undefined, name);
    const json = JSON.stringify(lock);
    const again = await DistributedLock.resume(world.on, json);
    assertEquals(await again.release(), true, name);
  });
}
