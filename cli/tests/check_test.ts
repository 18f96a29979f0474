/** `check` prints what is wrong with the servers, and exits with 1 only on a danger. */
import { assert, assertEquals, assertMatch, assertNotMatch } from "@std/assert";
import { readFileSync } from "node:fs";

import type { SetupReport } from "@dreamer/utils/lock/check";
import { startSmallPostgres } from "../../tests/support/postgres/server.ts";
import { startCluster } from "../../tests/support/redis/cluster.ts";
import { majorVersion, startRedis } from "../../tests/support/redis/server.ts";
import { test } from "../../tests/support/test.ts";
import { CHECK_CODES } from "../src/arguments/check_codes.ts";
import { PROGRAM, ROOT, runToExit, testFew } from "./support/cli.ts";
import { openTerminal, terminalMissing, word } from "./support/terminal.ts";

const EVICTING = {
  args: ["--maxmemory", "1gb", "--maxmemory-policy", "volatile-lru"],
};

const check = ({ url }: { url: string }, ...args: string[]) =>
  runToExit(["check", "--server", url, ...args]);

/** Returns the verdict, which may take more than one line. */
const verdictIn = (stdout: string) =>
  /^(?:Safe|Not safe|No .*danger)[^.]*\./m.exec(stdout)![0].replaceAll(
    "\n",
    " ",
  );

test("--ignore knows the codes that the manual lists", () => {
  const page = readFileSync(`${ROOT}/docs/check.md`, "utf8");
  const listed = [...page.matchAll(/^\| `([\w-]+)`/gm)].map(([, it]) => it);
  assertEquals([...CHECK_CODES].sort(), listed.sort());
});

testFew([
  ["a danger is printed with its remedy, and exits with 1", async () => {
    await using server = await startRedis(EVICTING);
    const { code, stdout, stderr } = await check(server);
    assertEquals([code, stderr], [1, ""]);
    assertMatch(stdout, /^danger {3}redis-eviction\n {9}Redis .*noeviction/s);
    assertMatch(stdout, /^Not safe: 1 danger, 1 warning, .*\d ok\.$/m);
    assert(!/^ok|client-/m.test(stdout), stdout);
    for (const line of stdout.split("\n")) assert(line.length <= 80, line);
  }],

  ["a warning exits with 0", async () => {
    await using server = await startSmallPostgres();
    const { code, stdout } = await check(server);
    assertEquals(code, 0);
    assertMatch(stdout, /^warning {2}durability\n.*\nSafe: 1 warning, 10 ok/s);
  }],

  ["the verdict is not Safe if a check could not run", async () => {
    await using server = await startRedis(EVICTING);
    await server.command("ACL", "SETUSER", "default", "-info");
    const { code, stdout } = await check(server);
    assertEquals(code, 0);
    const count = majorVersion() < 7 ? 6 : 5;
    const verdict =
      `No danger found, but ${count} checks could not run: ${count} unknown, ${
        8 - count
      } ok.`;
    assertEquals(verdictIn(stdout), verdict);
  }],

  [
    "the verdict counts the warnings although a check could not run",
    async () => {
      await using server = await startRedis();
      await server.command("ACL", "SETUSER", "default", "-time");
      const { stdout } = await check(server);
      assertMatch(
        verdictIn(stdout),
        /could not run: 2 warnings, 1 unknown, 5 ok\.$/,
      );
    },
  ],

  ["the verdict names a server on which no check ran", async () => {
    await using a = await startRedis();
    await using b = await startRedis({ password: "right" });
    await using c = await startRedis();
    const wrong = b.url.replace("right", "hunter2");
    const { code, stdout } = await check(
      a,
      "--server",
      wrong,
      "--server",
      c.url,
    );
    assertEquals(code, 0);
    assertMatch(stdout, /Server 2: .*login/s);
    assertMatch(
      verdictIn(stdout),
      /^No danger found, but server 2 could not be checked: 3 warnings/,
    );
    const alone = await check({ url: wrong }, "--ignore", "connection");
    assertMatch(verdictIn(alone.stdout), /but the server could not be checked/);
  }],

  ["for a Cluster, the advice is to call checkSetup()", async () => {
    await using cluster = await startCluster();
    for (const master of cluster.masters.slice(0, 2)) {
      const { code, stdout } = await check(master);
      assertEquals(code, 1);
      assertMatch(
        stdout,
        /^danger {3}connection\n.*Cluster.*\nNot safe[^\n]*\nCall checkSetup\(\)[^\n]*\n$/s,
      );
      assertNotMatch(stdout, /client of your library|client's settings too/);
    }
  }],

  [
    "a node of a Cluster in a quorum's minority is a warning that names it",
    async () => {
      await using cluster = await startCluster();
      await using a = await startRedis();
      await using b = await startRedis();
      const { code, stdout } = await check(
        a,
        "--server",
        b.url,
        "--server",
        cluster.urls[1],
      );
      assertEquals(code, 0);
      assertMatch(stdout, /^warning {2}connection\n *Server 3: .*Cluster/m);
      assertNotMatch(stdout, /client of your library/);
    },
  ],

  ["an ignored finding is printed, but doesn't decide the code", async () => {
    await using server = await startRedis(EVICTING);
    await server.command("ACL", "SETUSER", "default", "-del");
    const one = ["--ignore", "redis-eviction"];
    assertEquals((await check(server, ...one)).code, 1);
    const both = await check(server, ...one, "--ignore", "redis-permissions");
    assertEquals(both.code, 0);
    assertMatch(both.stdout, /^danger {3}redis-eviction \(ignored\)$/m);
    assertMatch(both.stdout, /^No other danger found: 1 warning, 2 ignored/m);
  }],

  ["--json prints every finding about the server", async () => {
    await using server = await startRedis(EVICTING);
    const it = await check(server, "--json", "--ignore", "redis-eviction");
    const { isSafe, findings } = JSON.parse(it.stdout);
    assertEquals([it.code, isSafe, findings.length], [0, false, 8]);
    assertEquals([findings[0].isIgnored, findings[1].isIgnored], [true, false]);
    assertEquals(findings.at(-1).level, "ok");
  }],

  ["an unknown code or a wrong list of servers is a usage error", async () => {
    await using server = await startRedis();
    for (
      const [args, advice] of [
        [["--ignore", "failove"], /did you mean failover\?/],
        [["--ignore", "all"], /the codes are connection, /],
        [["--server", server.url], /two servers cannot form a quorum/],
      ] as const
    ) {
      const { code, stdout, stderr } = await check(server, ...args);
      assertEquals([code, stdout], [64, ""]);
      assertMatch(stderr, advice);
    }
  }],

  ["a failed connection is a danger, and stderr has the reason", async () => {
    await using server = await startRedis({ password: "right" });
    const url = server.url.replace("right", "hunter2");
    const { code, stdout, stderr } = await check({ url });
    assertEquals(code, 1);
    assertMatch(stdout, /^danger {3}connection\n/);
    assertMatch(stderr, /^lock-cli: cannot connect to .*password/);
    assert(!`${stdout}${stderr}`.includes("hunter2"));
  }],

  ["an unresponsive member of a quorum is a warning", async () => {
    await using a = await startRedis();
    await using b = await startRedis();
    await using c = await startRedis();
    b.freeze();
    const it = await check(a, "--server", b.url, "--server", c.url, "--json");
    const { findings }: SetupReport = JSON.parse(it.stdout);
    const worst = findings.find(({ code }) => code === "connection")!;
    assertEquals([it.code, worst.level], [0, "warning"]);
    assertMatch(worst.message, /^Server 2: /);
  }],
]);

const IN_TERMINAL = "a terminal gets lines that fit, in color unless NO_COLOR";
const missing = terminalMissing();
if (missing !== undefined) test.unavailable(IN_TERMINAL, missing);
else {
  test(IN_TERMINAL, async () => {
    await using server = await startRedis(EVICTING);
    const command = [...PROGRAM, "check", "--server", server.url];
    for (const NO_COLOR of ["", "1"]) {
      const options = { env: { NO_COLOR }, columns: 50 };
      await using terminal = openTerminal(command.map(word).join(" "), options);
      await terminal.shows(/application/);
      assertEquals(terminal.raw.includes("31mdanger"), NO_COLOR === "");
      for (const line of terminal.lines) assert(line.length <= 50, line);
    }
  });
}
