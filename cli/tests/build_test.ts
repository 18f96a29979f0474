/** The builds of lock-cli: a single file for npm, and a binary that needs no runtime. */
import { assertEquals, assertMatch, assertStringIncludes } from "@std/assert";
import { execFileSync } from "node:child_process";
import {
  chmodSync,
  mkdirSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { createServer } from "node:net";
import { join } from "node:path";
import process from "node:process";

import { runtime } from "../../tests/support/processes/process.ts";
import { startRedis } from "../../tests/support/redis/server.ts";
import { test } from "../../tests/support/test.ts";
import { binary, launch, ROOT, scratchFile, START } from "./support/cli.ts";
import { word } from "./support/terminal.ts";

/** Checks that `program` can run a command under a lock. */
async function works(program: string) {
  await using server = await startRedis();
  const args = ["run", "built", "--", "sh", "-c", "echo $LOCK_KEY; exit 3"];
  const cli = launch(program, args, { env: { REDIS_URL: server.url } });
  assertEquals(await cli.exited, 3, cli.stderr);
  assertEquals([cli.stdout, cli.stderr], ["built\n", ""]);
  await inherits([program], server.url);
  await outlivesEndedConnection(program);
}

/** Imitates PostgreSQL closing a new connection. Node reads both its messages in one chunk. */
async function outlivesEndedConnection(program: string) {
  const fatal = "SFATAL\0C57P01\0Mterminating connection\0\0";
  const [isIn, isReady] = ["R\0\0\0\x08\0\0\0\0", "Z\0\0\0\x05I"];
  const length = String.fromCharCode(0, 0, 0, fatal.length + 4);
  const ending = createServer((socket) =>
    socket.on("error", () => {})
      .once("data", () => socket.end(`${isIn}${isReady}E${length}${fatal}`))
  );
  await new Promise<void>((done) => ending.listen(0, "127.0.0.1", done));
  const { port } = ending.address() as { port: number };
  const LOCK_SERVER = `postgres://lock@127.0.0.1:${port}/lock`;
  const cli = launch(program, ["show", "k"], { env: { LOCK_SERVER } });
  const code = await cli.exited;
  ending.close();
  assertEquals(code, 69, cli.stderr);
}

/** Checks that the command inherits everything that one of the runtimes would withhold. */
async function inherits(program: readonly string[], url: string) {
  const run = `${program.map(word).join(" ")} run`;
  const plain = scratchFile("plain");
  writeFileSync(plain, "echo plain $1\n");
  chmodSync(plain, 0o755);
  const [shell, script] = ["schön", "script"].map(scratchFile);
  rmSync(shell, { force: true });
  symlinkSync("/bin/sh", shell);
  writeFileSync(script, `#!${shell}\necho ran\n`, { mode: 0o755 });
  const calls: [line: string, code: number, stdout: string][] = [
    // Descriptors above 2, from a redirection and from a process substitution.
    [`${run} k -- sh -c 'echo three >&3' 3>&1`, 0, "three\n"],
    [`${run} k -- cat <(echo pipe)`, 0, "pipe\n"],
    // Both the command and lock-cli keep ignoring a signal that the caller ignores.
    [
      `nohup ${run} k -- sh -c 'kill -HUP $PPID $$; echo on; exit 5'; exit $?`,
      5,
      "on\n",
    ],
    [`${run} k -- ${word(plain)} script`, 0, "plain script\n"],
    // The shell that restores the ignored signal must not affect the command.
    [`nohup ${run} k -- ${word(script)}; exit $?`, 0, "ran\n"],
    [
      `f() { echo kept; }; export -f f; nohup ${run} k -- bash -c 'kill -HUP $$; f'; exit $?`,
      0,
      "kept\n",
    ],
    [
      `f() { :; }; export -f f; set -e; export SHELLOPTS; nohup ${run} k -- bash -c '(exit 7); true'; exit $?`,
      7,
      "",
    ],
    // Deno would insert `run -A` after an argument that is its own path.
    [`${run} k -- echo ${word(program[0])} a.ts`, 0, `${program[0]} a.ts\n`],
    // The Redis client must not see DEBUG, or it would print the credentials.
    [`echo "[$(DEBUG='*' ${run} k -- printenv DEBUG 2>&1)]"`, 0, "[*]\n"],
    // Cron may not set these variables.
    [
      `env -u USER -u LOGNAME ${run} k -- ${program.map(word).join(" ")} ls`,
      0,
      `${execFileSync("id", ["-un"])}`.trim() + "@",
    ],
  ];
  for (const [line, code, stdout] of calls) {
    const cli = launch("bash", ["-c", line], { env: { REDIS_URL: url } });
    assertEquals(await cli.exited, code, `${line}\n${cli.stderr}`);
    assertStringIncludes(cli.stdout, stdout);
  }
}

test("a command gets its arguments, variables, descriptors and ignored signals", async () => {
  await using server = await startRedis();
  await inherits([process.execPath, ...START], server.url);
});

test("npm pack --silent prints only the name of the tarball", async () => {
  await using npm = launch("npm", ["pack", "--silent", "--dry-run", "./cli"]);
  assertEquals(await npm.exited, 0, npm.stderr);
  assertMatch(npm.stdout, /^[a-z0-9-]+-lock-cli-\S+\.tgz\n$/);
});

test("the bundle runs when a launcher imports it, as PM2 does", async () => {
  await using server = await startRedis();
  const [bundle, launcher] = ["imported.mjs", "launcher.mjs"].map(scratchFile);
  await using builder = launch("node", ["tools/build_cli.mjs", bundle]);
  assertEquals(await builder.exited, 0, builder.stderr);
  writeFileSync(launcher, 'await import("./imported.mjs");');
  await using cli = launch(
    process.execPath,
    [...START.slice(0, -1), launcher, "run", "k", "--", "echo", "ran"],
    { env: { REDIS_URL: server.url } },
  );
  assertEquals([await cli.exited, cli.stdout], [0, "ran\n"], cli.stderr);
});

if (runtime === "deno") {
  test("the package runs by its name, as it does from JSR", async () => {
    await using server = await startRedis();
    const args = [
      "run",
      "-A",
      "--no-check",
      "--quiet",
      "jsr:@dreamer/lock-cli",
    ];
    const command = ["run", "named", "--", "sh", "-c", "exit 3"];
    const cli = launch(process.execPath, [...args, ...command], {
      env: { REDIS_URL: server.url },
    });
    assertEquals([await cli.exited, cli.stderr], [3, ""]);
  });
}

if (runtime === "node") {
  test("the bundle for npm is executable, and is the package's bin", async () => {
    await works(START[0]);
    const { bin } = JSON.parse(
      readFileSync(join(ROOT, "cli/package.json"), "utf8"),
    );
    const builder = readFileSync(join(ROOT, "tools/build_cli.mjs"), "utf8");
    assertMatch(builder, /"cli", "dist", "lock-cli\.mjs"/);
    assertEquals(bin, { "lock-cli": "dist/lock-cli.mjs" });
  });
}

if (runtime === "bun") {
  test("the compiled binary runs without a runtime", async () => {
    await works(binary());
  });

  test("the binary ignores .env and bunfig.toml in the working directory", async () => {
    await using server = await startRedis();
    await server.command("SET", "job", "somebody");
    const files = {
      ".env": `LOCK_SERVER=${server.url}/1\nSECRET=of the folder\n`,
      "bunfig.toml": `preload = ["./first.js"]\n`,
      "first.js": `console.log("preloaded");\n`,
    };
    const folder = scratchFile("project");
    mkdirSync(folder);
    for (const [name, text] of Object.entries(files)) {
      writeFileSync(join(folder, name), text);
    }
    const run = async (key: string) => {
      const line = `cd ${word(folder)} && ${word(binary())} run -n ${key} ` +
        `-c 'echo "ran$SECRET"'`;
      const cli = launch("sh", ["-c", line], {
        env: { REDIS_URL: server.url },
      });
      return [await cli.exited, cli.stdout];
    };
    assertEquals(await run("job"), [75, ""]);
    assertEquals(await run("other"), [0, "ran\n"]);
  });
}
