/**
 * Writes to stdout and stderr, avoiding two problems with the runtimes' own streams.
 *
 * Node and Bun make an inherited pipe non-blocking as soon as a program reads `process.stdout` or
 * `process.stderr`. This affects every process that shares the pipe, and most programs then fail if
 * the pipe's reader is slow.
 *
 * The runtimes' streams also block the whole process after Ctrl-S, and in Deno also when a pipe is
 * full. While blocked, lock-cli could neither renew the lock nor terminate the command.
 */
import { write } from "node:fs";
import { Writable } from "node:stream";
import { isatty, type WriteStream } from "node:tty";

import process from "../system/process.ts";

/**
 * Under Deno, we write to stderr with Deno's own API, because `node:fs` would block the process.
 */
const { Deno: deno } = globalThis as {
  Deno?: { stderr: { write(bytes: Uint8Array): Promise<number> } };
};
const isBun = "Bun" in globalThis;
/** The pause before retrying a write, if another program has made the pipe non-blocking. */
const RETRY_PAUSE_MS = 10;

/** A stream that writes to a file descriptor without changing its blocking mode. */
class DescriptorStream extends Writable {
  readonly #fd: 1 | 2;
  readonly isTTY: boolean;

  constructor(fd: 1 | 2) {
    super();
    this.#fd = fd;
    this.isTTY = isatty(fd);
  }

  /** The width of the terminal, or 0 if the stream isn't one. */
  get columns(): number {
    return this.isTTY ? process[streamNameOf(this.#fd)].columns : 0;
  }

  override _write(
    bytes: Uint8Array,
    encoding: BufferEncoding,
    done: (error?: Error | null) => void,
  ): void {
    if (bytes.length === 0) return done();
    writeSomeBytes(this.#fd, bytes).then(
      (count) => this._write(bytes.subarray(count), encoding, done),
      (error) => {
        if (error.code !== "EAGAIN") return done(error);
        setTimeout(() => this._write(bytes, encoding, done), RETRY_PAUSE_MS);
      },
    );
  }
}

function streamNameOf(fd: 1 | 2): "stdout" | "stderr" {
  return fd === 1 ? "stdout" : "stderr";
}

/** Resolves with how many of `bytes` were written. */
function writeSomeBytes(fd: 1 | 2, bytes: Uint8Array): Promise<number> {
  // Under Deno, `fd` is always stderr here, because stdout uses the runtime's own stream.
  if (deno !== undefined) return deno.stderr.write(bytes);
  return new Promise((resolve, reject) =>
    write(fd, bytes, (error, count) => error ? reject(error) : resolve(count))
  );
}

/** The members of a stream that lock-cli uses. Only a terminal has a size. */
export type Output =
  & Pick<Writable, "write" | "on" | "emit">
  & Partial<Pick<WriteStream, "isTTY" | "columns" | "rows">>;

function setUpOutputStream(fd: 1 | 2): Output {
  // Under Deno or on a terminal, we use the runtime's own stdout, although it can block. That is
  // safe, because lock-cli writes nothing to stdout while it renews a lock.
  if (fd === 1 && (deno !== undefined || isatty(fd))) return process.stdout;
  const stream = new DescriptorStream(fd);
  if (!stream.isTTY && !isBun && deno === undefined) {
    // Replace `process.stdout` or `process.stderr` with our stream. Node makes a pipe non-blocking
    // as soon as any code accesses the original property, and Node's own modules access it too.
    Object.defineProperty(process, streamNameOf(fd), {
      value: stream,
      configurable: true,
    });
  }
  return stream;
}

export const stdout: Output = setUpOutputStream(1);
export const stderr: Output = setUpOutputStream(2);

/**
 * The first error of `print()`. We write nothing to stdout after it, because Deno's stdout would
 * never call the callback of another write.
 */
let printError: NodeJS.ErrnoException | undefined;

/** Writes to stdout. Resolves with the error if that fails. */
export function print(
  text: string,
): Promise<NodeJS.ErrnoException | undefined> {
  return new Promise((resolve) => {
    const done = (error?: Error | null) =>
      resolve(printError ??= error ?? undefined);
    if (printError !== undefined) return done();
    try {
      stdout.write(text, done);
    } catch (error) {
      // Deno's stdout throws the error instead of passing it to the callback.
      done(error as Error);
      stdout.emit("error", error);
    }
  });
}

/** Resolves when `stream` has written all pending output. */
export function flush(stream: Output): Promise<unknown> {
  if (stream === stdout && printError !== undefined) return Promise.resolve();
  return new Promise((done) => stream.write("", done));
}

/**
 * Returns the code of the error that made `print()` fail, if any. It ignores `EPIPE`, which only
 * means that the reader has closed the pipe.
 */
export function findStdoutErrorCode(): string | undefined {
  const code = printError?.code ?? printError?.name;
  return code === "EPIPE" ? undefined : code;
}

/**
 * Calls `load` without the environment variable `DEBUG`, to import a module that uses the `debug`
 * package. If the user has set `DEBUG=*` for their command, that package would print passwords.
 *
 * We also set `DEBUG_COLORS`. Otherwise, the package would access `process.stderr` to detect color
 * support, and that access makes an inherited pipe non-blocking.
 */
export async function withDebugOutputDisabled<T>(
  load: () => Promise<T>,
): Promise<T> {
  const { env } = process;
  const { DEBUG, DEBUG_COLORS } = env;
  delete env.DEBUG;
  env.DEBUG_COLORS ??= "no";
  try {
    return await load();
  } finally {
    if (DEBUG !== undefined) env.DEBUG = DEBUG;
    if (DEBUG_COLORS === undefined) delete env.DEBUG_COLORS;
  }
}
