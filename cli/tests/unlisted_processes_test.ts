/** If the system can't list processes, the command itself still gets the signals of lock-cli. */
import { assertEquals } from "@std/assert";
import { spawnSync } from "node:child_process";

import { test } from "../../tests/support/test.ts";
import { binary, launch, testFew } from "./support/cli.ts";
import { onServer } from "./support/on_server.ts";

const { env, redis } = onServer();

/** The arguments of unshare(1) that run a program with an empty `/proc`, where ps(1) fails too. */
const WITHOUT_PROC = [
  ...["--map-root-user", "--mount", "sh", "-c"],
  ...['mount -t tmpfs none /proc && exec "$@"', "sh"],
];

/** Starts the binary, because Deno needs `/proc`. Its command exits with 3 at SIGTERM. */
async function holdWithoutProc(key: string) {
  const shell = "trap 'echo tidied; exit 3' TERM; echo up; sleep 20 & wait";
  const args = [binary(), "run", "--ttl", "6s", key, "-c", shell];
  const cli = launch("unshare", [...WITHOUT_PROC, ...args], { env });
  await cli.waitForOutput(/^up$/m);
  return cli;
}

if (spawnSync("unshare", [...WITHOUT_PROC, "true"]).status !== 0) {
  test.unavailable("signals without /proc", "unshare can't hide /proc here");
} else {
  testFew([
    ["without /proc, SIGTERM reaches the command", async () => {
      await using cli = await holdWithoutProc("forwarded");
      cli.kill("SIGTERM");
      assertEquals(await cli.exited, 3);
    }],

    ["without /proc, a lost lock lets the command clean up", async () => {
      await using cli = await holdWithoutProc("lost");
      await redis("DEL", "lost");
      assertEquals(await cli.exited, 76);
      assertEquals(cli.stdout, "up\ntidied\n");
    }],
  ]);
}
