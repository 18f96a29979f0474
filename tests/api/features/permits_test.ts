/** `permits` and `shared`, in memory, on Redis and on PostgreSQL. */
import { assertEquals, assertRejects, assertThrows } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  type LockOptions,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { permitsContract } from "../contracts/permits.ts";
import { useStores } from "../contracts/stores.ts";
import { inFakeMemory } from "../contracts/wait_worlds.ts";
import { test } from "../../support/test.ts";

permitsContract("memory", "notified", inFakeMemory);

for (const { name, way, waitWorld } of useStores()) {
  permitsContract(name, way, waitWorld);
}

test("invalid `permits` and `shared` options are refused with the reason", async () => {
  const here = memory();
  const quorum = redlock([memory(), memory(), memory()]);
  const refused: [
    on: typeof here,
    keys: string | string[],
    LockOptions,
    string,
  ][] = [
    [here, "k", { permits: 0 }, "permits must be a whole number of at least 1"],
    [
      here,
      "k",
      { permits: 1.5 },
      "permits must be a whole number of at least 1",
    ],
    [here, "k", { permits: "3" as never }, "permits must be a number"],
    [here, "k", { shared: 1 as never }, "shared must be a boolean"],
    [
      here,
      "k",
      { permits: 2, shared: true },
      "permits must not be set with shared",
    ],
    [
      here,
      "k",
      { shared: true, localTurns: 4 },
      "localTurns must be 0 with permits or shared",
    ],
    [
      here,
      ["k", "l"],
      { permits: 2 },
      "permits must not be set for several keys",
    ],
    [
      here,
      ["k", "l"],
      { shared: true },
      "shared must be false for several keys",
    ],
    [
      quorum,
      "k",
      { permits: 2 },
      "permits must not be set on redlock, whose locks have one holder",
    ],
    [
      quorum,
      "k",
      { shared: true },
      "shared must be false on redlock, whose locks have one holder",
    ],
  ];
  for (const [on, keys, options, why] of refused) {
    const error = await assertRejects(
      () => acquireLock(on, keys, options),
      Error,
    );
    const [rule] = error.message.split(", got ");
    assertEquals(rule, `Cannot acquire "k": ${why}`);
  }
  assertThrows(
    () => new DistributedLock(here, "k", "mine", 10, { permits: 2 }),
    RangeError,
    "value must be a UUID with permits or shared",
  );
  // `shared: false` and `permits: undefined` count as not set, so they conflict with nothing.
  const options = { shared: false, permits: undefined, localTurns: 4 };
  await (await acquireLock(here, ["k", "l"], options)).release();
});
