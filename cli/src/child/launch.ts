/** Starts a process the way a shell would, working around the differences between runtimes. */
import { type ChildProcess, spawn, spawnSync } from "node:child_process";

import { ignoredSignals, inheritedStdio } from "./inherited.ts";
import process from "../system/process.ts";
import { windows } from "../system/processes.ts";
import {
  findProblem,
  findProgram,
  type Launch,
  mayLackInterpreter,
  toStartFailure,
} from "./program.ts";
import { resolveOnWindows } from "./windows.ts";

const ENV = "/usr/bin/env";

/**
 * Starts a process that inherits lock-cli's streams, file descriptors and environment, plus the
 * variables in `env`.
 *
 * @throws {Failure} The command doesn't exist, or can't be run.
 */
export function launch(
  argv: readonly string[],
  env: Record<string, string>,
  leadsGroup: boolean,
): ChildProcess {
  const resolve = windows ? resolveOnWindows : resolveCommand;
  const { file, args, isVerbatim } = resolve(argv);
  try {
    return withoutDenoRewrite(() =>
      spawn(file, args, {
        stdio: inheritedStdio(),
        env: { ...process.env, ...env },
        detached: leadsGroup,
        windowsVerbatimArguments: isVerbatim,
      })
    );
  } catch (error) {
    throw toStartFailure(argv[0], error);
  }
}

/**
 * Hides Deno's own path while `start` runs. If a command contains that path, Deno's `spawn()`
 * assumes that Node was meant, translates the arguments and adds `-A`. We can't use `Deno.Command`
 * instead, because not every version of it can start a process group.
 */
function withoutDenoRewrite(start: () => ChildProcess): ChildProcess {
  const { Deno } = globalThis as { Deno?: { execPath(): string } };
  if (Deno === undefined) return start();
  const { execPath } = Deno;
  Deno.execPath = () => "\0";
  try {
    return start();
  } finally {
    Deno.execPath = execPath;
  }
}

/**
 * Returns the program and arguments to spawn for a command. In two cases, a shell starts first and
 * then replaces itself with the command: to ignore signals again, which Node and Bun reset, and to
 * run a script without `#!`, which Bun refuses.
 *
 * @throws {Failure} The command doesn't exist, or can't be run.
 */
function resolveCommand([program, ...args]: readonly string[]): Launch {
  const path = findProgram(program);
  const isScript = path !== undefined && mayLackInterpreter(path);
  if (ignoredSignals.size === 0 && !isScript) return { file: program, args };
  const failure = findProblem(program);
  if (path === undefined || failure !== undefined) throw failure;
  const names = [...ignoredSignals].map((name) => name.replace("SIG", ""));
  if (hasUnusualVariables() && !isScript && !path.includes("=")) {
    // Unlike a shell, `env` keeps those variables, but only some versions have this option.
    const options = [`--ignore-signal=${names}`, "--"];
    const { status } = spawnSync(ENV, options, { stdio: "ignore" });
    if (status === 0) return { file: ENV, args: [...options, path, ...args] };
  }
  const restore = names.length > 0 ? `trap '' ${names.join(" ")}; ` : "";
  const line = `${restore}exec "$@"`;
  return { file: "/bin/sh", args: ["-c", line, "lock-cli", path, ...args] };
}

/** Whether the environment has variables that dash drops, such as `app.mode` or bash functions. */
function hasUnusualVariables(): boolean {
  return Object.keys(process.env).some((name) => /^\d|\W/.test(name));
}
