/** The exit codes of lock-cli, and how it reports or ignores failures. */

/** Exit codes, from sysexits.h where it has one. */
export const EXIT = {
  /** Nobody holds the lock, or `forget` found no result. */
  notHeld: 1,
  /** Wrong usage. */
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
  /** This plus the number of the signal. */
  signalled: 128,
} as const;

/** Ends the program with this exit code and message. */
export class Failure extends Error {
  readonly exitCode: number;

  constructor(exitCode: number, message: string) {
    super(message);
    this.exitCode = exitCode;
  }
}

/** Ends the program because of wrong usage. */
export function failUsage(message: string): never {
  throw new Failure(EXIT.usage, message);
}

/** The result of a system call, or `undefined` if the call fails. */
export function attempt<T>(call: () => T): T | undefined {
  try {
    return call();
  } catch {
    return undefined;
  }
}
