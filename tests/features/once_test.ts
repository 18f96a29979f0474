/** `once()` in memory and through every client, and what can be seen only there. */
import { assertEquals, assertInstanceOf, assertRejects } from "@std/assert";

import {
  forgetResult,
  type LockEvent,
  once,
  redlock,
  type RefreshFailedEvent,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { runtimeClients } from "../support/clients.ts";
import { FakeClock } from "../support/fake_clock.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test, timersEnd } from "../support/test.ts";
import { onceContract } from "../contracts/once.ts";
import { twoClients } from "../contracts/wait_worlds.ts";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(async () => {
  await server.stop();
  await timersEnd();
});

onceContract("memory", () => {
  const here = { on: memory() };
  return Promise.resolve({
    here,
    there: here,
    [Symbol.asyncDispose]: () => Promise.resolve(),
  });
});

for (const { name, open } of runtimeClients) {
  onceContract(name, () =>
    twoClients(
      () => open(server.url),
      (_, ...args) => server.command(...args),
    ));
}

test("a result is remembered for no longer than `keep` says", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  let runs = 0;
  const run = () => once(on, "k", () => ++runs, { keep: 60 });
  assertEquals([await run(), await run()], [1, 1]);
  await clock.advance(59_999);
  assertEquals(await run(), 1);
  await clock.advance(1);
  assertEquals(await run(), 2);
});

test("a stale result outlasts a failure, of which an observer is told", async () => {
  const clock = new FakeClock();
  const errors: unknown[] = [];
  const onEvent = (event: LockEvent | RefreshFailedEvent) => {
    if (event.type === "refresh-failed") errors.push(event.error);
  };
  const on = memory({ clock, onEvent });
  const bad = new Error("the database is down");
  const results: unknown[] = ["new", { at: new Date() }, bad, "old"];
  const run = () => {
    const result = results.pop();
    if (result === bad) throw bad;
    return result;
  };
  const get = async () => {
    const result = await once(on, "k", run, { keep: 60, stale: 600 });
    await clock.advance(60_000);
    return result;
  };
  assertEquals(await get(), "old");
  assertEquals([await get(), errors.length], ["old", 1]);
  assertEquals([await get(), errors.length], ["old", 2]);
  assertEquals([await get(), await get()], ["old", "new"]);
  assertEquals(errors[0], bad);
  assertInstanceOf(errors[1], TypeError);
});

test("a result that may be old for ever is renewed after `keep` seconds", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  let runs = 0;
  const get = async (keep: number) => {
    const result = await once(on, "k", () => ++runs, { keep, stale: Infinity });
    await clock.advance(30_000);
    return result;
  };
  const results: number[] = [];
  for (let i = 0; i < 6; i++) results.push(await get(60));
  assertEquals(results, [1, 1, 1, 2, 2, 3]);
  await forgetResult(on, "k");
  assertEquals([await get(Infinity), await get(Infinity)], [4, 4]);
  assertEquals(runs, 4);
});

test("what once() leaves on a server expires", async () => {
  const [{ open }] = runtimeClients;
  await using it = await open(server.url);
  await once(it.client, "expires", () => "result", { ttl: 5 });
  const key = "{expires}:result";
  const leftMs = Number(await server.command("PTTL", key));
  assertEquals(leftMs > 0 && leftMs <= 15_000, true, `${leftMs} ms`);
});

test("once() over a quorum is refused, with what to use instead", async () => {
  const quorum = redlock([memory(), memory(), memory()]);
  const { message } = await assertRejects(
    () => once(quorum, "k", () => {}),
    TypeError,
  );
  assertEquals(
    message,
    'Cannot run "k" once: `on` must be one server, and no quorum, ' +
      `got ${quorum.name}`,
  );
});
