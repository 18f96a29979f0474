/** Processes of a command that are easy to miss, and would go on without the lock. */
import { assertEquals } from "@std/assert";
import { symlinkSync } from "node:fs";
import process from "node:process";

import { test } from "../../tests/support/test.ts";
import { until } from "../../tests/support/until.ts";
import { hasEnded, isStopped, listProcesses } from "../src/processes.ts";
import { isAlive, isGuarded, scratchFile, testFew } from "./support/cli.ts";
import { holdOn, onServer } from "./support/on_server.ts";

const { env, redis } = onServer();

/** Kills the program while it runs `shell`, and waits until its guard has ended all of that. */
async function killAbove(key: string, shell: string): Promise<void> {
  const args = ["run", "--grace", "100ms", key];
  await using cli = await holdOn({ ...env, LC_ALL: "C.UTF-8" }, args, shell);
  await until("it is guarded", () => isGuarded(cli.pid));
  cli.kill("SIGKILL");
  await until("its guard has ended", () => !isGuarded(cli.pid));
  await until(
    "no process is left",
    () => listProcesses().every(({ group }) => group !== cli.command),
  );
}

testFew([
  [
    "a signal counts that comes together with the end of the command",
    async () => {
      const worker = `trap "" TERM; exec 3<&0; cat <&3 & trap "exit 1" TERM`;
      const shell = `${worker}; echo up $$; wait`;
      await using cli = await holdOn(env, ["run", "both"], shell);
      cli.kill("SIGSTOP");
      await until("it is stopped", () => isStopped(cli.pid));
      process.kill(cli.command, "SIGTERM");
      await until("the command has ended", () => !isAlive(cli.command));
      cli.kill("SIGTERM");
      cli.kill("SIGCONT");
      await cli.says(/"both" is held until all processes/);
      assertEquals(await redis("EXISTS", "both"), 1);
      process.kill(-cli.command, "SIGKILL");
      assertEquals(await cli.exited, 1);
    },
  ],

  ["the guard ends a program whose name is cut within a character", () => {
    const shell = scratchFile("резервная-копия");
    symlinkSync("/bin/sh", shell);
    const job = "sleep 99 & echo up $$; wait; sleep 99; sleep 99";
    return killAbove("name", `exec ${shell} -c '${job}'`);
  }],

  ["the guard ends what is started while it looks", () => {
    const more = "for i in $(seq 300); do sleep 99 & sleep 0.002; done";
    return killAbove(
      "more",
      `trap '${more}' TERM; sleep 99 & echo up $$; wait`,
    );
  }],
]);

test("a process runs for as long as any of its threads", () => {
  const statusWith = (threads: number) =>
    `Z 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 ${threads} 0 4711`.split(" ");
  assertEquals([1, 2].map(statusWith).map(hasEnded), [true, false]);
});
