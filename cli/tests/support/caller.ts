/**
 * Runs many calls of lock-cli in one process, one after another, for `callShared()` in `cli.ts`.
 */
import process from "node:process";

import { lines, say } from "../../../tests/support/processes/child.ts";
import { FORWARDED_SIGNALS } from "../../src/child/command.ts";
import { main } from "../../src/main.ts";
import {
  type Output,
  stderr as stderrOfCli,
  stdout as stdoutOfCli,
} from "../../src/terminal/streams.ts";

/** The arguments of one call, and its additional environment variables. */
export interface Call {
  readonly args: readonly string[];
  readonly env: Record<string, string>;
}

/** The exit code and output of a call. */
export interface Outcome {
  readonly code: number;
  readonly stdout: string;
  readonly stderr: string;
}

// The tests must never use the developer's own server.
delete process.env.REDIS_URL;
delete process.env.LOCK_SERVER;
for await (const { args, env } of lines<Call>()) {
  const before = { ...process.env };
  Object.assign(process.env, env);
  const stdout = capture(stdoutOfCli);
  const stderr = capture(stderrOfCli);
  const code = await main(args);
  const outcome: Outcome = { code, stdout: stdout(), stderr: stderr() };
  for (const signal of FORWARDED_SIGNALS) process.removeAllListeners(signal);
  for (const name of Object.keys(env)) {
    if (before[name] === undefined) delete process.env[name];
    else process.env[name] = before[name];
  }
  say(outcome);
}
// Like lock-cli itself, this script doesn't wait for open connections.
process.exit();

/** Captures the output of `stream`. The returned function stops capturing and returns the text. */
function capture(stream: Output): () => string {
  const { write } = stream;
  let output = "";
  stream.write = (text: string | Uint8Array, done?: unknown) => {
    output += text;
    if (typeof done === "function") done();
    return true;
  };
  return () => {
    stream.write = write;
    return output;
  };
}
