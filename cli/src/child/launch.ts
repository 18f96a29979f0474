/** Starts a process the way a shell would, working around the differences between runtimes. */
import { type ChildProcess, spawn, spawnSync } from "node:child_process";

import { ignoredSignals, inheritedStdio } from "./inherited.ts";
import process from "../process.ts";
import { windows } from "./processes.ts";
import {
  findProblem,
  findProgram,
  mayLackInterpreter,
  toStartFailure,
} from "./program.ts";

const ENV = "/usr/bin/env";

/**
 * Starts a process with our own streams, descriptors and variables, and those of `env`.
 *
 * @throws {Failure} There is no such command, or it can't be run.
 */
export function launch(
  argv: readonly string[],
  env: Record<string, string>,
  leadsGroup: boolean,
): ChildProcess {
  const [file, args] = resolveCommand(argv);
  try {
    return withoutDenoRewrite(() =>
      spawn(file, args, {
        stdio: inheritedStdio(),
        env: { ...process.env, ...env },
        detached: leadsGroup,
      })
    );
  } catch (error) {
    throw toStartFailure(argv[0], error);
  }
}

/**
 * Deno takes its own path in a command for that of Node, translates the arguments, and adds
 * `-A`. So the path is hidden meanwhile: `Deno.Command` can't start a group in all versions.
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
 * The program and arguments that are started for a command. A shell comes first where it
 * is needed: it restores ignored signals, which Node and Bun reset, and runs scripts
 * without a `#!`, which Bun refuses. It then becomes the command, by `exec`.
 *
 * @throws {Failure} There is no such command, or it can't be run.
 */
function resolveCommand(
  [program, ...args]: readonly string[],
): [string, string[]] {
  if (windows) return [program, args];
  const path = findProgram(program);
  const isScript = path !== undefined && mayLackInterpreter(path);
  if (ignoredSignals.size === 0 && !isScript) return [program, args];
  const failure = findProblem(program);
  if (path === undefined || failure !== undefined) throw failure;
  const names = [...ignoredSignals].map((name) => name.replace("SIG", ""));
  if (hasUnusualVariables() && !isScript && !path.includes("=")) {
    // Only some versions of `env` have that option.
    const options = [`--ignore-signal=${names}`, "--"];
    const { status } = spawnSync(ENV, options, { stdio: "ignore" });
    if (status === 0) return [ENV, [...options, path, ...args]];
  }
  const restore = names.length > 0 ? `trap '' ${names.join(" ")}; ` : "";
  return ["/bin/sh", ["-c", `${restore}exec "$@"`, "lock-cli", path, ...args]];
}

/** Whether there are names that dash drops, such as `app.mode` or those of bash's functions. */
function hasUnusualVariables(): boolean {
  return Object.keys(process.env).some((name) => /^\d|\W/.test(name));
}
