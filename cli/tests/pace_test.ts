/** `watch` pauses longer after a slow scan, so that it doesn't keep a large server busy. */
import { assert, assertEquals } from "@std/assert";

import { startProxy } from "../../tests/support/proxy.ts";
import { startRedis } from "../../tests/support/redis_server.ts";
import { test } from "../../tests/support/test.ts";
import { until } from "../../tests/support/until.ts";
import { createPacer } from "../src/commands/pace.ts";
import { lockCli } from "./support/cli.ts";

test("watch pauses for several times as long as its scan took", async () => {
  const scanMs = 500;
  await using server = await startRedis();
  await using proxy = await startProxy(server.port);
  proxy.delayReplies(scanMs);
  const scans = () =>
    proxy.requests.filter(([name]) => /^scan$/i.test(name)).length;
  // This time precedes the first scan, so a busy machine can only lengthen what we measure.
  let beforeScan = performance.now();
  await using _ = lockCli(["watch"], { env: { REDIS_URL: proxy.url } });
  await until("it has scanned twice", () => {
    if (scans() === 0) beforeScan = performance.now();
    return scans() >= 2;
  });
  assert(performance.now() - beforeScan > 8 * scanMs);
});

test("the pause ignores one stalled scan, but follows a server that has grown", () => {
  const pauseAfter = createPacer(undefined, true);
  const [usual, stalled, ...later] = [5, 900, 900, 900].map(pauseAfter);
  assertEquals(stalled, usual);
  assert(later.at(-1)! > usual);
});

test("a slow poll doesn't lengthen the pause with --every, or if it is no scan", () => {
  assertEquals(createPacer(200, true)(5_000), 200);
  const pauseAfter = (tookMs: number) => createPacer(undefined, false)(tookMs);
  assertEquals(pauseAfter(5_000), pauseAfter(1));
});
