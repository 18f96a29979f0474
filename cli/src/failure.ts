/** The exit codes of lock-cli, the error that carries one, and a helper that ignores errors. */

/** Exit codes, which follow sysexits.h where it defines a suitable one. */
export const EXIT = {
  /** Nobody holds the lock, or `forget` found no result. */
  notHeld: 1,
  /** `check` found a danger. */
  notSafe: 1,
  /** The command line is invalid. */
  usage: 64,
  /** The server can't be reached. */
  unavailable: 69,
  /** The output, such as the token of a lock, can't be written. */
  writeFailed: 74,
  /** The lock is taken. */
  taken: 75,
  /** The lock was lost while the command ran. */
  lost: 76,
  /** The command can't be run (126), or does not exist (127), as in a shell. */
  notExecutable: 126,
  notFound: 127,
  /** After a signal, the exit code is this number plus the number of the signal. */
  signalled: 128,
} as const;

/** An error that makes lock-cli print the message and exit with `exitCode`. */
export class CliError extends Error {
  readonly exitCode: number;

  constructor(exitCode: number, message: string) {
    super(message);
    this.exitCode = exitCode;
  }
}

/** Throws the `CliError` for an invalid command line. */
export function throwUsageError(message: string): never {
  throw new CliError(EXIT.usage, message);
}

/** Returns the result of `call`, or `undefined` if it throws. */
export function tryOrUndefined<T>(call: () => T): T | undefined {
  try {
    return call();
  } catch {
    return undefined;
  }
}
