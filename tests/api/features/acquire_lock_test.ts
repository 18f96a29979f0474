/** The results and options of `acquireLock()` and `withLock()`, on each backend. */
import { assert, assertEquals, assertFalse, assertRejects } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockNotAcquiredError,
  type LockOptions,
} from "@dreamer/utils/lock";
import { runCases } from "../contracts/stores.ts";
import { useBackends } from "../../support/backends.ts";
import * as cases from "../contracts/cases/api.ts";

const { onEachBackend, stores } = useBackends();
runCases(stores, cases);

onEachBackend("a second caller is refused", async (here, there, key) => {
  await using _ = await acquireLock(here, key);
  await assertRejects(() => acquireLock(there, key), LockNotAcquiredError);
});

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

for (const [what, options] of goodOptions) {
  onEachBackend(`acquireLock() accepts ${what}`, async (on, _, key) => {
    const lock = await acquireLock(on, key, options);
    const { remainingMs = 0, label } = await inspectLock(on, key);
    assert(
      remainingMs > 0 && remainingMs <= (options.ttl ?? 30) * 1000,
      `${remainingMs}`,
    );
    assertEquals(label, options.label);
    assertEquals(await lock.release(), true);
    assertFalse((await inspectLock(on, key)).held);
  });
}

onEachBackend(
  "a lock on several keys has no token without fencing, and can be resumed",
  async (on, _, key) => {
    const lock = await acquireLock(on, [`${key}:1`, `${key}:2`]);
    assertEquals(lock.fencingToken, undefined);
    const json = JSON.stringify(lock.handOver());
    const again = await DistributedLock.resume(on, json);
    assertEquals(await again.release(), true);
  },
);
