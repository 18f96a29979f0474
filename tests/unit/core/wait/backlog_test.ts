/** A command that is queued in a busy client is not treated as lost. */
import { assertEquals } from "@std/assert";

import { withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../../src/core/util/clock.ts";
import { ClientBacklog } from "../../../../src/core/wait/backlog.ts";
import { claimOf } from "../../../support/redis/direct.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";
import { ignore, PATIENT } from "./fixtures.ts";

/** A server whose client sends one command at a time, and takes 100 ms for each. */
function busyClient() {
  const clock = new FakeClock();
  let freeAt = clock.now();
  const turn = () => {
    freeAt = Math.max(freeAt, clock.now()) + 100;
    return pause(clock, freeAt - clock.now());
  };
  return { clock, on: memory({ clock }), turn };
}

for (const isJoined of [false, true]) {
  const when = isJoined
    ? ", even if a caller joins before the timer fires"
    : "";
  test(`attempts are not abandoned while the client works through them${when}`, async () => {
    const { clock, on, turn } = busyClient();
    const { tryAcquire } = on;
    let discarded = 0;
    on.discard = () => void discarded++;
    on.tryAcquire = (claim) => turn().then(() => tryAcquire.call(on, claim));
    const call = (i: number) => withLock(on, `k${i}`, ignore, PATIENT);
    const all = Array.from({ length: 30 }, (_, i) => call(i));
    await clock.advance(1_150);
    if (isJoined) {
      clock.stall(100);
      all.push(call(29));
    }
    await clock.advance(3_000);
    assertEquals(discarded, 0);
    await Promise.all(all);
  });
}

test("attempts in a busy client are not abandoned because another master replies", async () => {
  const { clock, on, turn } = busyClient();
  const { tryAcquire } = on;
  let discarded = 0;
  on.discard = () => void discarded++;
  on.masterOf = (key) => key[0];
  on.tryAcquire = async (claim) => {
    if (claim.key !== "other") await turn();
    return await tryAcquire.call(on, claim);
  };
  const keys = [...Array.from({ length: 30 }, (_, i) => `k${i}`), "other"];
  const all = keys.map((key) => withLock(on, key, ignore, PATIENT));
  await clock.advance(4_000);
  assertEquals(discarded, 0);
  await Promise.all(all);
});

/**
 * A call waits for the lock "taken", which expires after 2 s. Then 40 calls for free keys also send
 * requests to the queue. The client loses the first request for the key `lost`.
 */
async function waitInBusyClient(waitMs: number, lost?: string) {
  const { clock, on, turn } = busyClient();
  await on.tryAcquire({ ...claimOf("taken"), ttlMs: 2_000 });
  const all = [
    withLock(on, "taken", () => "ran", { ttl: 60, waitMs })
      .catch((error) => error.name),
  ];
  await clock.advance(10);
  const queue = on.queue!;
  const { enqueue } = queue;
  const requested: string[] = [];
  queue.enqueue = async (requests) => {
    const keys = requests.map(({ key }) => key);
    const isLost = keys.includes(lost!) && !requested.includes(lost!);
    requested.push(...keys.filter((key) => key !== "taken"));
    await (isLost ? new Promise(() => {}) : turn());
    return await enqueue.call(queue, requests);
  };
  for (let i = 0; i < 40; i++) {
    all.push(withLock(on, `k${i}`, ignore, PATIENT));
    await clock.advance(1);
  }
  await clock.advance(10_000);
  const [outcome] = await Promise.all(all);
  return {
    outcome,
    repeated: requested.filter((key, i) => requested.indexOf(key) < i),
  };
}

test("requests are not repeated while the client works through them", async () => {
  assertEquals((await waitInBusyClient(50_000)).repeated, []);
});

test("only a request that later ones have overtaken is repeated", async () => {
  assertEquals((await waitInBusyClient(50_000, "k25")).repeated, ["k25"]);
});

test("an old refusal does not count while the next request waits in the client", async () => {
  assertEquals((await waitInBusyClient(3_000)).outcome, "ran");
});

test("a command is not overtaken by those for another master", () => {
  const backlog = new ClientBacklog();
  const [first, second, third] = [
    backlog.registerCommand(),
    backlog.registerCommand(),
    backlog.registerCommand(),
  ];
  backlog.recordReply(first, 0, "slow");
  backlog.recordReply(third, 0, "quick");
  assertEquals(backlog.isStillInBacklog(second, 0, "slow"), true);
  // After a failover, the command's key can belong to the other master.
  assertEquals(backlog.isStillInBacklog(second, 0, "quick"), false);
});
