/**
 * The test helpers work: the timer watch, the fake clock, servers, the proxy and child processes.
 */
import { Buffer } from "node:buffer";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createConnection, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import {
  assert,
  assertEquals,
  assertMatch,
  assertRejects,
  assertStringIncludes,
} from "@std/assert";

import { findBrowser } from "../../support/web/browser.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { freePort } from "../../support/network/ports.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { AdminConnection, parseReply } from "../../support/redis/resp.ts";
import { sleep } from "../../support/time/sleep.ts";
import { besideEachOther, test, watched } from "../../support/test.ts";

// With this option, watched() treats this file's timers as the library's.
const folder = "/tests/project/tools/support_test.ts";
/** For tests that expect a leak, which watched() would otherwise wait for. */
const IMPATIENT = { folder, patienceMs: 50 };
const echo = new URL("../../support/processes/echo_script.ts", import.meta.url);

test("watched() reports a timer left behind, and where it was set", async () => {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const error = await assertRejects(
    () =>
      watched(() => {
        timer = setTimeout(() => {}, 60_000);
      }, IMPATIENT),
    Error,
    "1 timer(s) left behind",
  );
  clearTimeout(timer);
  assertStringIncludes(error.message, "support_test.ts");
});

test("watched() reports an interval and an unreferenced timer", async () => {
  const timers: ReturnType<typeof setTimeout>[] = [];
  await assertRejects(
    () =>
      watched(() => {
        timers.push(setInterval(() => {}, 60_000));
        const timer = setTimeout(() => {}, 60_000);
        (timer as unknown as { unref?(): void }).unref?.();
        timers.push(timer);
      }, IMPATIENT),
    Error,
    "2 timer(s) left behind",
  );
  for (const timer of timers) clearTimeout(timer);
});

test("watched() reports a long timer that fires after the test", async () => {
  await assertRejects(
    () => watched(() => void setTimeout(() => {}, 1_001), { folder }),
    Error,
    "A timer of 1001 ms",
  );
});

test("watched() reports a short timer that is set again and again", async () => {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const again = () => void (timer = setTimeout(again, 5));
  await assertRejects(
    () => watched(again, IMPATIENT).finally(() => clearTimeout(timer)),
    Error,
    "A timer of 5 ms",
  );
});

test("watched() accepts a time limit that a late reply clears", async () => {
  await watched(() => {
    const limit = setTimeout(() => {}, 60_000);
    void sleep(50).then(() => clearTimeout(limit));
  }, { folder });
});

test("watched() accepts timers that have fired, were cleared, are allowed or aren't ours", async () => {
  await watched(async () => {
    clearTimeout(setTimeout(() => {}, 60_000));
    clearTimeout(Number(setTimeout(() => {}, 60_000)));
    clearInterval(setInterval(() => {}, 60_000));
    await sleep(1);
  }, { folder });
  let timer: ReturnType<typeof setTimeout> | undefined;
  const leak = () => {
    timer = setTimeout(() => {}, 60_000);
  };
  await watched(leak, { folder, allowTimers: "this is about the option" });
  clearTimeout(timer);
  await watched(leak, { folder: "/nowhere/" });
  clearTimeout(timer);
});

test("a timer that is set by another timer belongs to the same test", async () => {
  let timer: ReturnType<typeof setTimeout> | undefined;
  let isDue = false;
  const chain = () =>
    new Promise<void>((resolve) => {
      const next = () => {
        timer = setTimeout(next, isDue ? 60_000 : 1);
        if (isDue) resolve();
      };
      timer = setTimeout(next, 1);
    });
  const earlier = chain();
  await watched(() => {
    isDue = true;
    return earlier;
  }, { folder }).finally(() => clearTimeout(timer));
  await assertRejects(
    () => watched(chain, IMPATIENT).finally(() => clearTimeout(timer)),
    Error,
    "1 timer(s) left behind",
  );
});

test("a patched timer calls back with its arguments, and repeats", async () => {
  const given = await new Promise((done) =>
    setTimeout((...args: unknown[]) => done(args), 1, "a", 2)
  );
  assertEquals(given, ["a", 2]);
  let ticks = 0;
  await new Promise<void>((done) => {
    const timer = setInterval(() => {
      if (++ticks < 3) return;
      clearInterval(timer);
      done();
    }, 1);
  });
});

test("watched() rethrows a test's error, whether it is synchronous or not", async () => {
  await assertRejects(
    () =>
      watched(() => {
        throw new TypeError("at once");
      }),
    TypeError,
    "at once",
  );
  await assertRejects(
    () => watched(() => sleep(1).then(() => Promise.reject(new Error("late")))),
    Error,
    "late",
  );
});

test("watched() times out a test that hangs", async () => {
  await assertRejects(
    () => watched(() => new Promise(() => {}), { timeoutMs: 10 }),
    Error,
    "did not finish within 10 ms",
  );
});

test("besideEachOther() starts all tests with the first, and reports each outcome separately", async () => {
  const seen: string[] = [];
  const { promise: met, resolve: meet } = Promise.withResolvers<void>();
  const [first, second, third] = besideEachOther([
    () => met.then(() => seen.push("first")),
    () => sleep(1).then(() => Promise.reject(new Error("second"))),
    () => {
      seen.push("third");
      meet();
    },
  ], () => seen.push("finale"));
  assertEquals(seen, []);
  await first();
  await assertRejects(second, Error, "second");
  await third();
  assertEquals(seen, ["third", "first", "finale"]);
});

test("besideEachOther() runs no more tests concurrently than atOnce allows", async () => {
  const inside = new Set<number>();
  const most: number[] = [];
  const fns = [0, 1, 2, 3, 4].map((i) => async () => {
    inside.add(i);
    most.push(inside.size);
    await sleep(1);
    inside.delete(i);
    if (i === 1) throw new Error("one");
  });
  const runs = besideEachOther(fns, () => {}, { atOnce: 2 });
  const ends = await Promise.allSettled(runs.map((run) => run()));
  assertEquals(most, [1, 2, 2, 2, 2]);
  const failed = ends.map(({ status }) => status === "rejected");
  assertEquals(failed, [false, true, false, false, false]);
});

test("besideEachOther() reports a leftover timer or a failed clean-up with the last test", async () => {
  const idle = () => {};
  let timer: ReturnType<typeof setTimeout> | undefined;
  const leak = () => {
    timer = setTimeout(() => {}, 60_000);
  };
  const runs = besideEachOther([leak, idle], idle, IMPATIENT);
  await runs[0]();
  await assertRejects(runs[1], Error, "1 timer(s) left behind");
  clearTimeout(timer);
  const [only] = besideEachOther([idle], () => {
    throw new Error("finale");
  });
  await assertRejects(only, Error, "finale");
});

test("besideEachOther() times out a test that hangs", async () => {
  const never = () => new Promise(() => {});
  const limit = { timeoutMs: 10 };
  const runs = besideEachOther([never, () => {}], () => {}, limit);
  await assertRejects(runs[0], Error, "did not finish within 10 ms");
  await assertRejects(runs[1], Error, "did not finish within 10 ms");
});

test("FakeClock fires due timers in order, each at its own instant", async () => {
  const clock = new FakeClock();
  const seen: [string, number][] = [];
  const note = (name: string) => () => void seen.push([name, clock.now()]);
  clock.setTimer(note("late"), 30);
  clock.setTimer(note("early"), 10);
  clock.setTimer(note("early too"), 10);
  const cancel = clock.setTimer(note("never"), 20);
  clock.setTimer(async () => {
    note("outer")();
    await Promise.resolve();
    clock.setTimer(note("inner"), 5);
  }, 12);
  cancel();
  assertEquals(clock.pending, 4);
  assertEquals(clock.nextInMs, 10);
  await clock.advance(29);
  assertEquals(seen, [
    ["early", 10],
    ["early too", 10],
    ["outer", 12],
    ["inner", 17],
  ]);
  assertEquals(clock.pending, 1);
  await clock.advance(1);
  assertEquals(seen.at(-1), ["late", 30]);
  assertEquals(clock.nextInMs, undefined);
});

test("FakeClock distinguishes a stall, a suspended machine and a clock step", async () => {
  const clock = new FakeClock(1_000);
  let fired = 0;
  clock.setTimer(() => fired++, 10);
  clock.stall(50);
  assertEquals([clock.now(), clock.wall(), fired], [50, 1_050, 0]);
  clock.suspend(100);
  assertEquals([clock.now(), clock.wall(), fired], [50, 1_150, 0]);
  clock.stepWall(-500);
  assertEquals([clock.now(), clock.wall(), fired], [50, 650, 0]);
  await clock.advance(0);
  assertEquals([clock.now(), clock.wall(), fired], [50, 650, 1]);
});

test("parseReply() reads every kind of reply, and returns nothing for an incomplete one", () => {
  const bytes = Buffer.from(
    "*6\r\n+OK\r\n:-7\r\n$-1\r\n$4\r\n\u00e9\u00e9\r\n-ERR no\r\n*-1\r\n",
  );
  for (let size = 0; size < bytes.length; size++) {
    assertEquals(parseReply(bytes.subarray(0, size)), undefined);
  }
  const all = parseReply(bytes);
  assertEquals(all?.end, bytes.length);
  assertEquals(String(all?.value), "OK,-7,,\u00e9\u00e9,Error: ERR no,");
});

test(
  "a server from startRedis() can be frozen, thawed, killed and restarted",
  async () => {
    await using server = await startRedis();
    assertEquals(await server.command("PING"), "PONG");
    assertEquals(await server.command("SET", "k", 1, "NX"), "OK");
    assertEquals(await server.command("SET", "k", 2, "NX"), null);
    assertEquals(await server.command("INCR", "k"), 2);
    assertEquals(await server.command("MGET", "k", "none"), ["2", null]);
    await assertRejects(
      () => server.command("LPUSH", "k", "x"),
      Error,
      "WRONGTYPE",
    );

    server.freeze();
    const reply = server.command("PING");
    assertEquals(await Promise.race([reply, sleep(100)]), undefined);
    server.thaw();
    assertEquals(await reply, "PONG");

    const { pid } = server;
    await server.kill();
    await assertRejects(() => server.command("PING"), Error);
    await server.restart();
    assertEquals(await server.command("GET", "k"), null);
    assert(server.pid !== pid);
  },
);

test(
  "a server from startRedis() can be stopped while it is frozen",
  async () => {
    const server = await startRedis();
    server.freeze();
    await server.stop();
    await server.stop();
    await assertRejects(() => server.command("PING"), Error);
  },
);

test(
  "a server from startRedis() can require a password, and keep its data across a restart",
  async () => {
    await using server = await startRedis({
      password: "se:cret",
      args: ["--appendonly", "yes", "--appendfsync", "always"],
    });
    assertMatch(server.url, /^redis:\/\/:se%3Acret@127\.0\.0\.1:\d+$/);
    await server.command("SET", "k", "kept");
    const { port } = server;
    await server.restart();
    assertEquals(server.port, port);
    assertEquals(await server.command("GET", "k"), "kept");
    const stranger = new AdminConnection(port);
    await assertRejects(() => stranger.send("GET", "k"), Error, "NOAUTH");
    stranger.close();
  },
);

test("startProxy() forwards requests and replies", async () => {
  await using server = await startRedis();
  await using proxy = await startProxy(server.port);
  const client = new AdminConnection(proxy.port);
  assertEquals(await client.send("SET", "k", "v"), "OK");
  proxy.delayReplies(50);
  const sentAt = performance.now();
  assertEquals(await client.send("GET", "k"), "v");
  // A timer can fire a little early.
  assert(performance.now() - sentAt >= 40, "the reply was not delayed");
  assertEquals(proxy.requests, [["SET", "k", "v"], ["GET", "k"]]);
  assertStringIncludes(proxy.seen, "$3\r\nGET\r\n");
  assertEquals(proxy.connections, 1);
  client.close();
});

test("startProxy() drops one reply after the server has run the command", async () => {
  await using server = await startRedis();
  await using proxy = await startProxy(server.port);
  const client = new AdminConnection(proxy.port);
  const happened = proxy.dropRepliesAfter("lost-key");
  assertEquals(await client.send("INCR", "other"), 1);
  // The commands are pipelined, so another reply comes before the one that is dropped.
  const replies = await Promise.allSettled([
    client.send("INCR", "other"),
    client.send("INCR", "lost-key"),
    client.send("INCR", "never-sent"),
  ]);
  await happened;
  assertEquals(replies[1].status, "rejected");
  assertEquals(replies[2].status, "rejected");
  assertEquals(await server.command("GET", "lost-key"), "1");
  assertEquals(await server.command("GET", "never-sent"), null);
  assertEquals(await client.send("INCR", "lost-key"), 2);
  client.close();
});

function connected(port: number): Promise<Socket> {
  return new Promise((resolve, reject) => {
    const socket = createConnection({ host: "127.0.0.1", port });
    socket.on("error", reject);
    socket.on("connect", () => resolve(socket));
  });
}

test("startProxy() cuts, refuses and holds connections", async () => {
  await using server = await startRedis();
  await using proxy = await startProxy(server.port);
  const client = new AdminConnection(proxy.port);
  await client.send("PING");

  proxy.hold(true);
  const reply = client.send("INCR", "k");
  assertEquals(await Promise.race([reply, sleep(50)]), undefined);
  assertEquals(await server.command("GET", "k"), null);
  proxy.hold(false);
  assertEquals(await reply, 1);

  const idle = await connected(proxy.port);
  const closed = new Promise((done) => idle.on("close", done));
  proxy.cut();
  await closed;
  proxy.refuse(true);
  await assertRejects(() => client.send("PING"), Error);
  proxy.refuse(false);
  assertEquals(await client.send("PING"), "PONG");
  client.close();
});

test("spawnScript() exchanges messages with a process, which can be paused and killed", async () => {
  await using script = spawnScript(echo, ["a b", 7], { WORD: "w" });
  const ready = await script.next("ready");
  assertEquals(ready.pid, script.pid);
  assertEquals([ready.args, ready.word], [["a b", "7"], "w"]);
  script.send({ n: 1 });
  assertEquals(await script.next(), { type: "echo", message: { n: 1 } });
  script.send({ n: 2 });
  await assertRejects(() => script.next("other", 100), Error, "in 100 ms");
  assertEquals((await script.next("echo")).message, { n: 2 });

  script.kill("SIGSTOP");
  script.send({ n: 3 });
  await assertRejects(() => script.next("echo", 100), Error, "in 100 ms");
  script.kill("SIGCONT");
  assertEquals((await script.next("echo")).message, { n: 3 });

  script.kill();
  assertEquals((await script.exited).signal, "SIGKILL");
  await assertRejects(() => script.next(), Error, "SIGKILL");
});

test("spawnScript() reports the last output of a script that fails", async () => {
  await using script = spawnScript(new URL("none.ts", echo));
  await assertRejects(() => script.next(), Error, "none.ts");
});

test("freePort() never returns a port twice, even if nothing listens on it", async () => {
  const ports = await Promise.all(Array.from({ length: 600 }, freePort));
  assertEquals(new Set(ports).size, ports.length);
});

test("findBrowser() prefers Chrome to Chromium", () => {
  const bin = mkdtempSync(join(tmpdir(), "lock-browsers-"));
  try {
    for (const name of ["chromium", "google-chrome"]) {
      writeFileSync(join(bin, name), "");
    }
    assertEquals(findBrowser(bin), join(bin, "google-chrome"));
  } finally {
    rmSync(bin, { recursive: true });
  }
});
