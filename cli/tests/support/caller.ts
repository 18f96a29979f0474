/** The program many times in one process, call by call: cli.ts's `asked()`. */
import process from "node:process";

import { lines, say } from "../../../tests/support/child.ts";
import { SIGNALS } from "../../src/child/command.ts";
import { main } from "../../src/main.ts";
import {
  type Output,
  stderr as stderrOfCli,
  stdout as stdoutOfCli,
} from "../../src/terminal/streams.ts";

/** One call, and what else is in its environment. */
export interface Call {
  readonly args: readonly string[];
  readonly env: Record<string, string>;
}

/** What came of it. */
export interface Outcome {
  readonly code: number;
  readonly stdout: string;
  readonly stderr: string;
}

// Not the server of whoever runs this.
delete process.env.REDIS_URL;
delete process.env.LOCK_SERVER;
for await (const { args, env } of lines<Call>()) {
  const before = { ...process.env };
  Object.assign(process.env, env);
  const stdout = capture(stdoutOfCli);
  const stderr = capture(stderrOfCli);
  const code = await main(args);
  const outcome: Outcome = { code, stdout: stdout(), stderr: stderr() };
  for (const signal of SIGNALS) process.removeAllListeners(signal);
  for (const name of Object.keys(env)) {
    if (before[name] === undefined) delete process.env[name];
    else process.env[name] = before[name];
  }
  say(outcome);
}
// As the program does: no connection is waited for.
process.exit();

/** Keeps what is written there, until it is asked for. */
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
