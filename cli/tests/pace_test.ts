/** `watch` pauses longer after a slow scan, so that it doesn't keep a large server busy. */
import { assert, assertEquals } from "@std/assert";

import { startProxy } from "../../tests/support/network/proxy.ts";
import { startRedis } from "../../tests/support/redis/server.ts";
import { test } from "../../tests/support/test.ts";
import { until } from "../../tests/support/time/until.ts";
import { createPauseCalculator } from "../src/commands/pace.ts";
import { lockCli } from "./support/cli.ts";

test("watch pauses for longer than usual on a server with many keys", async () => {
  await using server = await startRedis();
  await server.command(
    "EVAL",
    'for i = 1, 100000 do redis.call("SET", i, "") end',
    0,
  );
  await using proxy = await startProxy(server.port);
  // With this delay, the pages of a scan take far longer than a busy machine adds to a round trip.
  proxy.delayReplies(150);
  const cursors = () =>
    proxy.requests.filter(([name]) => /^scan$/i.test(name)).map(([, cursor]) =>
      cursor
    );
  await using _ = lockCli(["watch"], { env: { REDIS_URL: proxy.url } });
  // This time precedes the scan's last page, so a busy machine can only lengthen what we measure.
  let beforePause = performance.now();
  await until("the second scan starts", () => {
    if (cursors().length < 48) beforePause = performance.now();
    return cursors().lastIndexOf("0") > 0;
  });
  assert(performance.now() - beforePause > 4_000);
});

/** Returns the pauses after scans of these durations. */
async function pausesAfter(scansMs: number[], roundTripMs = 0) {
  const pauseAfter = createPauseCalculator(() => Promise.resolve(roundTripMs));
  const pauses: number[] = [];
  for (const ms of scansMs) pauses.push(await pauseAfter(ms));
  return pauses;
}

test("the pause ignores one stalled scan, but follows a server that has grown", async () => {
  assertEquals(await pausesAfter([5, 900, 900, 900]), [
    1_000,
    1_000,
    1_000,
    9_000,
  ]);
});

test("a stall during the first scan causes only one short pause", async () => {
  assertEquals(await pausesAfter([3_000, 5]), [5_000, 1_000]);
});

test("a small server that is far away is polled as often as a near one", async () => {
  assertEquals(await pausesAfter([600, 450, 450], 150), [1_000, 1_000, 1_000]);
});
