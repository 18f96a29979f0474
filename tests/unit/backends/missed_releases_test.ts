/** Which releases are repeated after a failover, by a client that has no server. */
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import { MissedReleases } from "../../../src/backends/redis/missed_releases.ts";
import { command } from "../../../src/clients/command.ts";
import { drawOwner } from "../../../src/core/common/keys.ts";
import { leaseDigits } from "../../../src/core/common/owner_lease.ts";
import { settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

const noteIn = (keys: string[]) => ({ key }: { key: string }) =>
  Promise.resolve(void keys.push(key));

test("a release is repeated for as long as its lease could last, however long the failover takes", async () => {
  const repeated: string[] = [];
  const port = command(() => Promise.reject(new Error("CROSSSLOT Keys")));
  const missed = new MissedReleases(port, noteIn(repeated));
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
  await settle();
  assertEquals(repeated, ["30 s, extended", "600 s", "600 s, extended"]);
});

test("no release is repeated whose owner has asked again before it was answered", async () => {
  const repeated: string[] = [];
  const port = command(() => Promise.reject(new Error("CROSSSLOT Keys")));
  const missed = new MissedReleases(port, noteIn(repeated));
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
  await settle();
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
  const missed = new MissedReleases(port, noteIn(repeated));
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

/** 40 releases, whose repetitions wait in `answers`. */
function withReleases(isCluster: boolean) {
  let master = 0;
  const port = {
    ...command(() => Promise.reject(new Error("LOADING Redis is loading"))),
    isCluster,
    masterOf: () => `${master}`,
  };
  const answers: (() => void)[] = [];
  const missed = new MissedReleases(
    port,
    () => new Promise((answer) => answers.push(answer)),
  );
  const lease = leaseDigits(600_000, true);
  const owner = drawOwner(undefined, undefined, false, 0, lease);
  for (let i = 0; i < 40; i++) missed.add({ key: `${i}`, owner });
  return {
    missed,
    owner,
    answers,
    failOver() {
      master++;
      missed.followMasters();
    },
    /** Answers all, and says how many were under way each time. */
    async turns() {
      const sizes = [];
      for (await settle(); answers.length > 0; await settle()) {
        sizes.push(answers.splice(0).map((answer) => answer()).length);
      }
      return sizes;
    },
  };
}

test("few releases are repeated at a time, whatever the occasion", async () => {
  const [single, cut, moved] = [false, true, true].map(withReleases);
  await single.missed.repeat();
  await cut.missed.repeat();
  moved.failOver();
  for (const { turns } of [single, cut, moved]) {
    assertEquals(await turns(), [16, 16, 8]);
  }
});

test("further occasions add only the releases that were sent already", async () => {
  const { missed, failOver, turns } = withReleases(true);
  failOver();
  for (let i = 0; i < 5; i++) await missed.repeat();
  assertEquals(await turns(), [16, 16, 16, 8]);
});

test("a release that waits for its turn is dropped if its owner asks again", async () => {
  // So many owners are not remembered one by one.
  for (const count of [40, 3_001]) {
    const { missed, owner, failOver, turns } = withReleases(true);
    failOver();
    for (let i = 0; i < count; i++) missed.forget({ key: `${i}`, owner });
    assertEquals(await turns(), [16]);
  }
});

test("releases without an answer keep the others back for a second", async () => {
  const clock = FakeTimers.install({ toFake: ["setTimeout", "clearTimeout"] });
  try {
    const { answers, failOver } = withReleases(true);
    failOver();
    await clock.tickAsync(1_100);
    assertEquals(answers.length, 32);
  } finally {
    clock.uninstall();
  }
});

test("a master that is away holds up no releases at another", async () => {
  const { missed, answers, failOver, turns } = withReleases(true);
  await missed.repeat();
  const unanswered = answers.splice(0);
  failOver();
  assertEquals(await turns(), [16, 16, 8]);
  answers.push(...unanswered);
  await turns();
});
