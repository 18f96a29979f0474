/** Recent releases are repeated after a failover, unless that could free a newer hold. */
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import type { RedisAdapter } from "../../../../../src/backends/redis/clients/adapter.ts";
import { OrphanCleaner } from "../../../../../src/backends/redis/recovery/orphans.ts";
import { encodeOwnerLease } from "../../../../../src/core/common/owner_lease.ts";
import { generateOwner } from "../../../../../src/core/common/owners.ts";
import { settle } from "../../../../support/time/fake_clock.ts";
import { testInFakeTime } from "../../../../support/time/fake_time.ts";
import { test } from "../../../../support/test.ts";

const ownerFor = (ttl: number) =>
  generateOwner(
    undefined,
    undefined,
    false,
    0,
    encodeOwnerLease(ttl * 1_000, true),
  );

/** A server that has missed all releases. Each command waits for `before`. */
function forgetful(
  more: Partial<RedisAdapter> = {},
  before: () => unknown = () => {},
) {
  const released: string[] = [];
  const leftovers = new OrphanCleaner({
    setIfAbsent: () => Promise.reject(new Error("not asked for")),
    async eval(lua, keys) {
      await before();
      if (!lua.includes("found")) return Math.sign(released.push(keys[0]));
      return Array.from({ length: keys.length / 2 }, (_, i) => i);
    },
    ...more,
  });
  return {
    leftovers,
    release: (hold: { key: string; owner: string; ttlMs?: number }) =>
      leftovers.removeMetadataAndTrackRelease(hold)("done"),
    /** Returns the keys that were released again since the last call. */
    repeated: () =>
      leftovers.waitForBackgroundReleases().then(() =>
        released.splice(0).sort()
      ),
  };
}

test("a release is repeated for as long as its lease could last, however long the failover takes", async () => {
  const { leftovers, release, repeated } = forgetful();
  const clock = FakeTimers.install({ toFake: ["performance"] });
  try {
    for (const ttl of [30, 600]) {
      const owner = ownerFor(ttl);
      release({ key: `${ttl} s`, owner });
      release({ key: `${ttl} s, extended`, owner, ttlMs: 900_000 });
    }
    clock.tick(40_000);
    leftovers.startRemovingOrphans();
  } finally {
    clock.uninstall();
  }
  assertEquals(await repeated(), [
    "30 s, extended",
    "600 s",
    "600 s, extended",
  ]);
});

testInFakeTime(
  "a release is not repeated if its owner made a new attempt before the reply",
  async () => {
    const { leftovers, release, repeated } = forgetful();
    const owner = ownerFor(30);
    leftovers.cancelBackgroundReleasesFor([{
      key: "again",
      owner,
      isChosen: true,
    }]);
    for (const key of ["again", "other"]) release({ key, owner });
    leftovers.startRemovingOrphans();
    assertEquals(await repeated(), ["other"]);
  },
);

testInFakeTime(
  "a pending repeat of a release is dropped if its owner makes a new attempt",
  async () => {
    // 3,000 owners are too many to be remembered individually.
    for (const others of [0, 3_000]) {
      const { leftovers, release, repeated } = forgetful();
      const owner = ownerFor(600);
      release({ key: "again", owner });
      leftovers.startRemovingOrphans();
      for (let i = 0; i < others; i++) {
        leftovers.cancelBackgroundReleasesFor([{
          key: `${i}`,
          owner,
          isChosen: true,
        }]);
      }
      leftovers.cancelBackgroundReleasesFor([{
        key: "again",
        owner,
        isChosen: true,
      }]);
      assertEquals(await repeated(), []);
    }
  },
);

testInFakeTime(
  "in a Cluster, the releases are repeated once for each successor of a master",
  async () => {
    let master: string | undefined = "first";
    const { leftovers, release, repeated } = forgetful({
      isCluster: true,
      masterOf: (slot) => slot < 8_192 ? "steady" : master,
    });
    const owner = ownerFor(600);
    release({ key: "a", owner });
    const rounds = [];
    for (master of ["first", undefined, "second", "second", "first"]) {
      leftovers.cancelBackgroundReleasesFor([{
        key: "a",
        owner: ownerFor(600),
      }]);
      rounds.push(await repeated());
    }
    assertEquals(rounds, [[], [], ["a"], [], ["a"]]);
  },
);

testInFakeTime("releases are repeated one command at a time", async () => {
  for (const isCluster of [false, true]) {
    let [underWay, most] = [0, 0];
    const { leftovers, release, repeated } = forgetful(
      { isCluster },
      async () => {
        most = Math.max(most, ++underWay);
        await settle();
        underWay--;
      },
    );
    const owner = ownerFor(600);
    for (let i = 0; i < 150; i++) release({ key: `${i}`, owner });
    leftovers.startRemovingOrphans();
    assertEquals([(await repeated()).length, most], [150, 1]);
  }
});

testInFakeTime(
  "the search for missed releases is repeated while the server loads its data",
  async () => {
    let refusals = 3;
    const { leftovers, release, repeated } = forgetful({}, () => {
      if (refusals-- > 0) throw new Error("LOADING Redis is loading");
    });
    release({ key: "k", owner: ownerFor(600) });
    leftovers.startRemovingOrphans();
    assertEquals(await repeated(), ["k"]);
  },
);
