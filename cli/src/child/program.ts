/** Finds a command's executable, and explains why it can't be run. */
import {
  accessSync,
  closeSync,
  constants,
  existsSync,
  openSync,
  readSync,
  statSync,
} from "node:fs";
import { constants as osConstants } from "node:os";
import { delimiter, join } from "node:path";

import { attempt, EXIT, Failure } from "../failure.ts";
import process from "../system/process.ts";
import { redact } from "../terminal/text.ts";

/** The arguments and options of `spawn()` that start a command. */
export interface Launch {
  readonly file: string;
  readonly args: string[];
  /** Whether the arguments are already quoted for Windows. */
  readonly isVerbatim?: boolean;
}

/** Returns `program` if it is an existing path, or else its first match on the PATH. */
export function findProgram(program: string): string | undefined {
  if (program.includes("/")) return existsSync(program) ? program : undefined;
  const paths = (process.env.PATH ?? "/usr/local/bin:/usr/bin:/bin")
    .split(delimiter).map((folder) => join(folder || ".", program));
  return paths.find((path) => isFile(path) && isExecutable(path)) ??
    paths.find(isFile);
}

/** Whether `path` exists, and is a regular file. */
export function isFile(path: string): boolean {
  return attempt(() => statSync(path).isFile()) ?? false;
}

function isExecutable(path: string): boolean {
  return errorOf(() => accessSync(path, constants.X_OK)) === undefined;
}

/** Reads the first line of a file, up to 256 bytes. */
export function firstLineOf(
  path: string,
  encoding: "latin1" | "utf-8",
): string {
  const fd = attempt(() => openSync(path, "r"));
  // The file may be executable, but not readable.
  if (fd === undefined) return "#!";
  const bytes = new Uint8Array(256);
  const length = attempt(() => readSync(fd, bytes, 0, bytes.length, 0)) ?? 0;
  closeSync(fd);
  const text = new TextDecoder(encoding).decode(bytes.subarray(0, length));
  return text.split("\n", 1)[0];
}

/**
 * Whether the file may be a script that a shell runs but the kernel refuses. Such a file starts
 * with neither `#!` nor the magic number of a Linux or macOS executable.
 */
export function mayLackInterpreter(path: string): boolean {
  return !/^(#!|\x7fELF|[\xca-\xcf]\xfa|\xfe\xed\xfa)/.test(
    firstLineOf(path, "latin1"),
  );
}

/** Returns the reason why a program can't be run, if that is known without starting it. */
export function findProblem(program: string): Failure | undefined {
  const path = findProgram(program);
  if (path === undefined) {
    const isPath = program.includes("/");
    const code = isPath ? errorOf(() => statSync(program)) ?? "" : "ENOENT";
    return code === "ENOENT" || code === "ENAMETOOLONG"
      ? failure(
        program,
        "command not found" +
          (/\s/.test(program) ? "; use -c to run a shell command line" : ""),
        EXIT.notFound,
      )
      : failure(program, reasonOf(code));
  }
  if (!isFile(path)) return failure(program, "it is not a file");
  if (!isExecutable(path)) {
    return failure(program, "it is not executable (see chmod +x)");
  }
  const line = firstLineOf(path, "utf-8");
  const interpreter = /^#![ \t]*([^ \t]+)/.exec(line)?.[1];
  if (interpreter === undefined || existsSync(interpreter)) return undefined;
  if (interpreter.endsWith("\r")) {
    const why = "it has Windows line endings (CRLF); convert them to LF";
    return failure(program, why, EXIT.notFound);
  }
  return failure(
    program,
    `its interpreter "${redact(interpreter)}" does not exist`,
    EXIT.notFound,
  );
}

/** The error for a program that the system refused to start. */
export function toStartFailure(program: string, error: unknown): Failure {
  const code = codeOf(error);
  const hasFolder = attempt(() => existsSync(process.cwd()));
  const lacksLoader = code === "ENOENT" && hasFolder;
  return findProblem(program) ??
    (lacksLoader
      ? failure(program, NO_LOADER, EXIT.notFound)
      : failure(program, reasonOf(code)));
}

const NO_LOADER =
  "a file that it needs is missing; it may be built for another system";

/** The code of a system error. Some of Deno's errors only have its number, in their message. */
function codeOf(error: unknown): string {
  const { code, message } = error as NodeJS.ErrnoException;
  const number = Number(/\(os error (\d+)\)/.exec(message)?.[1]);
  const names = Object.entries(osConstants.errno);
  return code ?? names.find(([, one]) => one === number)?.[0] ?? "";
}

/** The error for a program that can't be run. */
export function failure(
  program: string,
  why: string,
  exitCode: number = EXIT.notExecutable,
): Failure {
  return new Failure(exitCode, `cannot run "${redact(program)}": ${why}`);
}

/** The code of the error that a system call fails with, or `undefined` if it succeeds. */
function errorOf(call: () => unknown): string | undefined {
  try {
    call();
    return undefined;
  } catch (error) {
    return (error as NodeJS.ErrnoException).code ?? "";
  }
}

const REASONS: Record<string, string> = {
  EACCES: "permission denied",
  ELOOP: "too many symbolic links",
  ENOTDIR: "a part of its path is not a directory",
  ENOENT: "the working directory does not exist",
  ETXTBSY: "another process is writing to it",
  E2BIG: "its arguments are too long",
  ENOMEM: "out of memory",
  EAGAIN: "there are too many processes",
};

function reasonOf(code: string): string {
  return REASONS[code] ?? (code || "the system refused to start it");
}
