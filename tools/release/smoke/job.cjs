/**
 * The jobs that smoke.mjs runs under lock-cli:
 *
 *     job print WORD...  # prints its words as JSON, and exits with 3
 *     job lose CLI       # frees its own lock with that lock-cli, and waits to be stopped
 */
const { execFileSync } = require("node:child_process");
const process = require("node:process");

/** This is several times as long as lock-cli needs to notice a lost lock. */
const WAIT_MS = 20_000;

const [task, ...args] = process.argv.slice(2);
if (task === "print") {
  console.log(JSON.stringify(args));
  process.exitCode = 3;
} else {
  const [cli] = args;
  execFileSync(process.execPath, [cli, "free", "--yes", process.env.LOCK_KEY]);
  setTimeout(() => console.log("The job has outlived its lock"), WAIT_MS);
}
