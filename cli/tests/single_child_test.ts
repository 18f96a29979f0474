/** `--single-child` leaves it to the command to forward signals, for as long as it runs. */
import { assertEquals } from "@std/assert";
import { writeFileSync } from "node:fs";
import process from "node:process";

import { test } from "../../tests/support/test.ts";
import { isAlive, PROGRAM, scratchFile, testFew } from "./support/cli.ts";
import { type Holder, holdOn, onServer } from "./support/on_server.ts";
import { openTerminal, terminalMissing, word } from "./support/terminal.ts";

const { env, redis } = onServer();

/**
 * Prints the signals that it receives, and exits at SIGWINCH. A shell runs its traps in the
 * order of their numbers, so it has printed all earlier signals by then.
 */
const JOB = scratchFile("job.sh");
writeFileSync(
  JOB,
  `exec 2>/dev/null
  for name in INT USR1 TERM; do trap "echo job got $name" $name; done
  trap 'echo job exits; exit' WINCH
  echo parent $PPID
  echo up $$
  while :; do sleep 0.1; done`,
);

/** Prints the signals that it receives, forwards none, and exits at SIGUSR2. */
const WRAPPER = `trap 'echo wrapper got TERM' TERM; trap 'exit 7' USR2
  trap 'echo wrapper got USR1' USR1
  sh ${JOB} & while kill -0 $! 2>/dev/null; do wait $!; done`;

function hold(shell: string, ...args: string[]): Promise<Holder> {
  return holdOn(env, [...args, "--single-child"], shell);
}

/** Lets the job exit, and returns the signals that it has received. */
async function finishJob(cli: Holder): Promise<string[]> {
  process.kill(cli.command, "SIGWINCH");
  await cli.waitForOutput(/job exits/);
  return cli.stdout.match(/(?<=job got )\w+/g) ?? [];
}

testFew([
  ...[["run"], ["once", "--keep", "1h"]].map((
    args,
  ): [string, () => Promise<void>] => [
    `${args[0]} signals only the command while it is running`,
    async () => {
      await using cli = await hold(WRAPPER, ...args, `only:${args[0]}`);
      for (const name of ["USR1", "TERM"] as const) {
        cli.kill(`SIG${name}`);
        await cli.waitForOutput(new RegExp(`wrapper got ${name}`));
      }
      assertEquals(await finishJob(cli), []);
      assertEquals(await cli.exited, 0);
    },
  ]),

  [
    "the remaining processes get the signal after the command exits, and keep the lock",
    async () => {
      await using cli = await hold(WRAPPER, "run", "rest");
      cli.kill("SIGTERM");
      await cli.waitForOutput(/wrapper got TERM/);
      assertEquals(cli.stdout.includes("job got"), false);
      // This ends the wrapper. The job must still get SIGTERM, and not this signal.
      cli.kill("SIGUSR2");
      await cli.waitForOutput(/job got TERM/);
      await cli.waitForOutput(/"rest" is held until all processes/);
      assertEquals(await redis("EXISTS", "rest"), 1);
      cli.kill("SIGUSR1");
      await cli.waitForOutput(/job got USR1/);
      assertEquals(await finishJob(cli), ["TERM", "USR1"]);
      assertEquals(await cli.exited, 7);
      assertEquals(await redis("EXISTS", "rest"), 0);
    },
  ],

  [
    "the remaining processes also get any other signal that killed the command",
    async () => {
      await using cli = await hold(`sh ${JOB} & wait`, "run", "killed");
      cli.kill("SIGUSR1");
      await cli.waitForOutput(/job got USR1/);
      assertEquals(await finishJob(cli), ["USR1"]);
    },
  ],

  ["a lost lock stops all processes, with one SIGTERM each", async () => {
    const shell = `trap 'echo wrapper got TERM; trap - TERM' TERM
      sh ${JOB} & wait; wait`;
    await using cli = await hold(shell, "run", "--ttl", "9s", "lost");
    cli.kill("SIGTERM");
    await cli.waitForOutput(/wrapper got TERM/);
    await redis("DEL", "lost");
    assertEquals(await cli.exited, 76);
    assertEquals(cli.stdout.match(/job got \w+/g), ["job got TERM"]);
    assertEquals(isAlive(cli.command), false);
  }],
]);

const missing = terminalMissing();
if (missing !== undefined) {
  test.unavailable("--single-child at a terminal", missing);
} else {
  const run = `${PROGRAM.map(word).join(" ")} run --single-child`;
  testFew([
    ["Ctrl-C reaches a command in the foreground once", async () => {
      // The shell stays, because the terminal's program would stop along with its own child.
      const line = `trap : INT; ${run} in -- sh ${JOB}; exit $?`;
      await using terminal = openTerminal(line, { env });
      await terminal.shows(/^up \d+$/m);
      const [, cli, job] = /parent (\d+)\s+up (\d+)/.exec(terminal.raw)!;
      // Suspend lock-cli, or the kernel could merge its SIGINT with that of the terminal.
      process.kill(Number(cli), "SIGSTOP");
      terminal.type("\x03");
      await terminal.shows(/job got INT/);
      process.kill(Number(cli), "SIGCONT");
      // lock-cli handles this after SIGINT, so a second SIGINT would arrive first.
      process.kill(Number(cli), "SIGTERM");
      await terminal.shows(/job got TERM/);
      process.kill(Number(job), "SIGWINCH");
      assertEquals(await terminal.exited, 0);
      assertEquals(terminal.raw.match(/(?<=job got )\w+/g), ["INT", "TERM"]);
    }],

    ["Ctrl-C reaches a command that has left the foreground", async () => {
      const command = "timeout 99 sh -c 'echo up; exec sleep 99'";
      await using terminal = openTerminal(`exec ${run} out -- ${command}`, {
        env,
      });
      await terminal.shows(/^up/);
      terminal.type("\x03");
      assertEquals(await terminal.exited, 130);
    }],
  ]);
}
