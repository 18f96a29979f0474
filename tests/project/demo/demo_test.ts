/** Tests that the demo succeeds, stops on a signal, and leaves nothing behind. */
import {
  assert,
  assertEquals,
  assertMatch,
  assertStringIncludes,
} from "@std/assert";

import {
  type Event,
  findOverlaps,
  findOvertakings,
  findTransfers,
  holdsOf,
} from "../../../tools/demo/check.ts";
import { type Script, spawnScript } from "../../support/processes/process.ts";
import {
  redisMissing,
  type RedisServer,
  startRedis,
} from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

const main = new URL("../../../tools/demo/main.ts", import.meta.url);
/** An environment in which the demo finds no server. */
const NO_SERVER = {
  PATH: "/nonexistent",
  LOCK_TEST_CACHE: "/nonexistent",
  REDIS_URL: "",
};
const PASSWORD = "p4ss of nobody";
/** A run mostly waits for the lease of the killed holder to expire. */
const timeoutMs = 60_000;

/** Runs the demo for `seconds`, and returns its exit code and its output. */
async function run(seconds: number, env: Record<string, string>) {
  await using script = spawnScript(main, [seconds], env);
  const { code } = await script.exited;
  // The script's `stderr` also collects the lines of stdout that are not JSON.
  return { code, output: script.stderr };
}

/** Parses events from a short notation, such as `".a +a -a +b †b"`. */
function parseEvents(text: string): Event[] {
  const kinds = {
    ".": "waiting",
    "!": "refused",
    "+": "acquired",
    "-": "released",
    "?": "lost",
    "†": "killed",
  };
  return text.split(" ").map(([kind, worker], at) => ({
    worker,
    type: kinds[kind as keyof typeof kinds] as Event["type"],
    at,
  }));
}

const overlaps = (text: string) =>
  findOverlaps(holdsOf(parseEvents(text))).map(([a, b]) => a.worker + b.worker);

test("the demo's check finds every kind of overlap between holds", () => {
  assertEquals(overlaps("+a +b -a -b"), ["ab"]);
  assertEquals(overlaps("+a +b -b -a"), ["ab"]);
  assertEquals(overlaps("+a +b -b +c -c -a"), ["ab", "ac"]);
  assertEquals(overlaps("+a -a +b +c †b -c"), ["bc"]);
  assertEquals(overlaps("+a +b -b"), ["ab"]); // a never releases
});

test("the demo's check accepts consecutive holds", () => {
  assertEquals(overlaps("+a -a +b -b +a -a"), []);
  assertEquals(overlaps("+a †a +b -b"), []);
  assertEquals(overlaps("+a -a †a +b -b"), []);
  // A holder that reports its loss doesn't count, however late it does so.
  assertEquals(overlaps("+a +b ?a -b"), []);
  assertEquals(holdsOf(parseEvents("+a -a +b †b")).length, 2);
});

const overtakings = (text: string) =>
  findOvertakings(parseEvents(text)).map(([a, b]) => a + b);

test("the demo's check finds a worker that overtook a waiter", () => {
  assertEquals(overtakings(".a .b +b -b +a -a"), ["ba"]);
  assertEquals(overtakings(".a +a .b .c .d -a +d -d +b -b +c"), ["db", "dc"]);
  assertEquals(overtakings(".a +a .b -a .a +a -a +b"), ["ab"]);
  assertEquals(overtakings(".a .b .c †a +c -c +b"), ["cb"]);
  assertEquals(overtakings(".a .b +c -c +a -a +b"), ["ca", "cb"]);
  assertEquals(overtakings(".a +b"), ["ba"]); // a is never served
});

test("the demo's check accepts holds in order of arrival", () => {
  assertEquals(overtakings(".a +a .b .c -a .a +b -b +c -c +a -a"), []);
  assertEquals(overtakings(".a +a .b .c †b -a +c †c .a +a"), []);
  assertEquals(overtakings(".a +a .b .c !b -a +c -c .b +b"), []);
  assertEquals(overtakings("+a !b -a +b !a -b"), []);
});

test("the demo only times releases that had a waiter", () => {
  const pairs = (text: string) =>
    findTransfers(holdsOf(parseEvents(text))).map(([a, b]) =>
      a.worker + b.worker
    );
  assertEquals(pairs(".a +a .b .c -a +b -b +c -c"), ["ab", "bc"]);
  assertEquals(pairs(".a +a -a .b +b -b +c -c"), []); // nobody was waiting
  assertEquals(pairs(".a +a .b .c †a +b ?b +c -c"), []); // nobody released
  assertEquals(pairs(".a +a .b -a +b -b †a .c +c"), ["ab"]);
  assertEquals(pairs(".a +a .b !b -a +b"), []);
});

/** Checks the output of a successful run. */
function assertSuccess(
  { code, output }: { code: number | null; output: string },
) {
  assertEquals(code, 0, output);
  assertMatch(output, /none of the \d+ holds overlapped/);
  assertMatch(output, /refused \(\d\.\d\ds\)/);
  assertMatch(output, /queued as #[123]/);
  assertMatch(output, /acquired \+\d+ms/);
  assertMatch(output, /all \d+ calls that waited were served in order/);
  assertMatch(output, /from a release to the next holder was [\d,]+ ms/);
  assertMatch(output, /while it held the lock delayed the queue by [\d,]+ ms/);
  // If the killed waiter had been granted the lock, the delay would be a whole lease.
  const [, cost] = /waited delayed the queue by ([\d,]+) ms/.exec(output) ?? [];
  assert(Number(cost?.replace(",", "")) < 20_000, `${cost} ms: ${output}`);
  assertEquals(
    output.match(/ (?:SIGKILL|fake crash) at \d+\.\d\d s$/gm)?.length,
    2,
  );
  assertStringIncludes(output, "Nothing was left behind");
  const [, total] = /total +(\d+) +\d+/.exec(output) ?? [];
  assertStringIncludes(output, `none of the ${total} holds overlapped`);
  // deno-lint-ignore no-control-regex
  assertEquals(/\x1b/.test(output), false, "colors without a terminal");
  for (const line of output.split("\n")) assert(line.length <= 80, line);
}

test("the demo gives up on a server that cannot be reached", async () => {
  const url = `redis://:${encodeURIComponent(PASSWORD)}@127.0.0.1:1`;
  const { code, output } = await run(3, { REDIS_URL: url });
  assertEquals(code, 1, output);
  assertStringIncludes(output, "connect to the Redis server (ECONNREFUSED)");
  assertNoPassword(output);
}, { timeoutMs });

function assertNoPassword(output: string) {
  for (const form of [PASSWORD, encodeURIComponent(PASSWORD)]) {
    assertEquals(output.includes(form), false, "it shows the password");
  }
}

/**
 * Checks that only the test is connected, and that no key is left except the index of queues,
 * which expires by itself.
 */
async function assertClean(server: RedisServer) {
  const keys = await server.command("KEYS", "*") as string[];
  assertEquals(keys.filter((key) => key !== "lock:inbox:queues"), []);
  await until(async () => await connections(server) === 1);
}

async function connections(server: RedisServer): Promise<number> {
  return String(await server.command("CLIENT", "LIST")).trim().split("\n")
    .length;
}

async function until(condition: () => Promise<boolean>): Promise<void> {
  // The test's timeout is the only limit.
  while (!await condition()) await new Promise((done) => setTimeout(done, 20));
}

/** Whether a worker holds the lock or waits for it. */
async function isBusy(server: RedisServer): Promise<boolean> {
  const keys = await server.command("KEYS", "*lock:demo:*") as string[];
  return keys.some((key) => !key.endsWith(":log"));
}

/** Whether a worker waits while another one holds the lock. */
async function isQueued(server: RedisServer): Promise<boolean> {
  const lines = await server.command("KEYS", "{lock:demo:*}:line");
  return (lines as string[]).length > 0;
}

const missing = redisMissing();
/** Complete and interrupted runs. They mostly wait, so they can run side by side. */
const runs: [name: string, fn: () => Promise<void>][] = [];

/** Adds a run that needs a server. */
function serverRun(name: string, fn: () => Promise<void>): void {
  if (missing) test.unavailable(name, missing);
  else runs.push([name, fn]);
}

runs.push([
  "the demo runs in memory if it finds no server, and says so",
  async () => {
    const result = await run(3, NO_SERVER);
    assertSuccess(result);
    assertStringIncludes(result.output, "memory()");
    assertStringIncludes(result.output, "No Redis server was found on PATH");
  },
]);

serverRun(
  "the demo runs on the server of REDIS_URL and leaves no keys",
  async () => {
    await using server = await startRedis({ password: PASSWORD });
    const result = await run(3, { REDIS_URL: server.url });
    assertSuccess(result);
    assertMatch(
      result.output,
      /processes compete.*\nThe server is \w+ [\d.]+, at REDIS_URL/,
    );
    assertMatch(result.output, /╳ SIGKILL/);
    assertNoPassword(result.output);
    await assertClean(server);
  },
);

serverRun("the demo starts a server of its own, and stops it", async () => {
  const result = await run(3, { REDIS_URL: "" });
  assertSuccess(result);
  const [, port] = /started for this demo on port (\d+)/.exec(result.output) ??
    [];
  // The port is only free if the demo's server has stopped.
  await using server = await startRedis({ port: Number(port) });
  await assertClean(server);
});

// The runs are split into two groups, because each of them starts several processes.
test.sideBySide(runs.splice(0));

runs.push(["SIGINT stops the demo when it runs in memory", async () => {
  await using script = spawnScript(main, [60], NO_SERVER);
  await until(() => Promise.resolve(script.stderr.includes("queued as")));
  script.kill("SIGINT");
  const { code } = await script.exited;
  assertEquals(code, 130, script.stderr);
  assertStringIncludes(script.stderr, "Stopped.");
}]);

for (const signal of ["SIGINT", "SIGTERM"] as const) {
  serverRun(
    `${signal} stops the demo and its workers, and releases their lock`,
    async () => {
      await using server = await startRedis();
      await using script: Script = spawnScript(main, [60], {
        REDIS_URL: server.url,
      });
      await until(() => isQueued(server));
      script.kill(signal);
      const { code } = await script.exited;
      assertEquals(code, 130, script.stderr);
      assertStringIncludes(script.stderr, "Stopped.");
      await assertClean(server);
    },
  );
}

test.sideBySide(runs);

const killed = "the workers exit when the demo itself is killed";
if (missing) test.unavailable(killed, missing);
else {
  test(killed, async () => {
    await using server = await startRedis();
    await using script = spawnScript(main, [60], { REDIS_URL: server.url });
    await until(() => isQueued(server));
    script.kill("SIGKILL");
    await until(async () => await connections(server) === 1);
    await until(async () => !await isBusy(server));
    // Nobody is left to delete the log, so it has to expire.
    for (const key of await server.command("KEYS", "*") as string[]) {
      assert(Number(await server.command("PTTL", key)) > 0, `${key} stays`);
    }
  }, { timeoutMs });
}
