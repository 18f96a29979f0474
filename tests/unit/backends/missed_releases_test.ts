/** Which releases are repeated after a failover, by a client that has no server. */
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import { MissedReleases } from "../../../src/backends/redis/missed_releases.ts";
import { command } from "../../../src/clients/command.ts";
import { drawOwner } from "../../../src/core/common/keys.ts";
import { leaseDigits } from "../../../src/core/common/owner_lease.ts";
import { settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

test("a release is repeated for as long as its lease could last, however long the failover takes", async () => {
  const repeated: string[] = [];
  const port = command(() => Promise.reject(new Error("CROSSSLOT Keys")));
  const missed = new MissedReleases(port, ({ key }) => repeated.push(key));
  const clock = FakeTimers.install({ toFake: ["performance"] });
  try {
    for (const ttl of [30, 600]) {
      const lease = leaseDigits(ttl * 1_000, true);
      const owner = drawOwner(undefined, undefined, false, 0, lease);
      missed.add({ key: `${ttl} s`, owner });
      missed.add({ key: `${ttl} s, extended`, owner, ttlMs: 900_000 });
    }
    clock.tick(40_000);
    await missed.repeat();
  } finally {
    clock.uninstall();
  }
  assertEquals(repeated, ["30 s, extended", "600 s", "600 s, extended"]);
});

test("no release is repeated whose owner has asked again before it was answered", async () => {
  const repeated: string[] = [];
  const port = command(() => Promise.reject(new Error("CROSSSLOT Keys")));
  const missed = new MissedReleases(port, ({ key }) => repeated.push(key));
  const owner = drawOwner(
    undefined,
    undefined,
    false,
    0,
    leaseDigits(30_000, true),
  );
  missed.forget({ key: "again", owner });
  for (const key of ["again", "other"]) missed.add({ key, owner });
  await missed.repeat();
  assertEquals(repeated, ["other"]);
});

test("in a Cluster, the releases at a master are repeated once for each successor", async () => {
  const repeated: string[] = [];
  let master: string | undefined = "first";
  const port = {
    ...command(() => Promise.reject(new Error("CROSSSLOT Keys"))),
    isCluster: true,
    masterOf: (slot: number) => slot < 8_192 ? "steady" : master,
  };
  const missed = new MissedReleases(port, ({ key }) => repeated.push(key));
  const lease = leaseDigits(600_000, true);
  const owner = drawOwner(undefined, undefined, false, 0, lease);
  for (const key of ["a", "b"]) missed.add({ key, owner });
  const rounds = [];
  for (master of ["first", undefined, "second", "second", "first"]) {
    missed.followMasters();
    await settle();
    rounds.push(repeated.splice(0));
  }
  assertEquals(rounds, [[], [], ["a"], [], ["a"]]);
});

test("in a Cluster, few releases are repeated until the next answer", async () => {
  let master = "first";
  let repeated = 0;
  let refuse = (_: Error) => {};
  const port = {
    ...command(() => new Promise((_, reject) => refuse = reject)),
    isCluster: true,
    masterOf: () => master,
  };
  const missed = new MissedReleases(port, () => repeated++);
  const lease = leaseDigits(600_000, true);
  const owner = drawOwner(undefined, undefined, false, 0, lease);
  for (let i = 0; i < 40; i++) missed.add({ key: `${i}`, owner });
  master = "second";
  missed.followMasters();
  await settle();
  for (const expected of [16, 32, 40]) {
    refuse(new Error("CROSSSLOT Keys"));
    await settle();
    assertEquals(repeated, expected);
  }
});
