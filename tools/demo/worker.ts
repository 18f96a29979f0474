/** Runs one worker of the demo as a process: `worker.ts <name> <key> <log key>`. */
import process from "node:process";

import { args, lines, say } from "../../tests/support/processes/child.ts";
import { appendToLog, openClient } from "./client.ts";
import { type Command, JobRunner } from "./jobs.ts";

// Ctrl-C reaches the whole process group. The main process reacts by sending "stop", which lets
// a holder release the lock before it exits.
process.on("SIGINT", () => {});
// If the main process has died, writes to stdout fail. The end of stdin then stops this worker.
process.stdout.on("error", () => {});

const [name, key, logKey] = args;
try {
  const redis = await openClient(process.env.REDIS_URL ?? "");
  const runner = new JobRunner({
    on: redis,
    key,
    name,
    appendToLog: (entry) => appendToLog(redis, logKey, entry),
    report: say,
  });
  say({ type: "ready" });
  for await (const command of lines<Command>()) {
    if (command === "stop") break;
    runner.run(command).catch(fail);
  }
  // Either "stop" arrived, or stdin ended because the main process has died.
  await runner.run("stop");
  await redis.quit();
  process.exit(0);
} catch (error) {
  fail(error);
}

function fail(error: unknown): void {
  const { name, message } = error as Error;
  say({ type: "failed", message: `${name}: ${message}` });
  process.exit(1);
}
