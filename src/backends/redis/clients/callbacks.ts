/**
 * The adapter for node-redis clients that take callbacks: versions 2 and 3, and the legacy mode of
 * later versions.
 */

import type { RedisAdapter } from "./adapter.ts";
import { command, type CommandFunction, scan } from "./command.ts";

/** The members of a node-redis client with callbacks that the library uses. */
export interface CallbackClient {
  /** Sends one command, and calls `callback` with an error or the reply. */
  sendCommand(
    command: string,
    args: string[],
    callback: (error: Error | null, reply?: unknown) => void,
  ): unknown;
}

/** Members that only some of them have. */
interface Extras {
  /** In versions 2 and 3: whether it was closed. */
  readonly closing?: boolean;
  /** In versions 2 and 3. */
  readonly options?: {
    readonly prefix?: string | null;
    readonly retry_unfulfilled_commands?: boolean;
  };
  /** In versions 2 and 3: its socket. */
  readonly stream?: unknown;
  /** Missing in what `legacy()` returns. */
  on?(event: "ready", listener: () => void): unknown;
}

/** Creates the adapter for a client with callbacks. Its waiters poll. */
export function callbacks(client: CallbackClient): RedisAdapter {
  const extras = client as Extras;
  const send: CommandFunction = ([name, ...args]) =>
    new Promise((resolve, reject) => {
      client.sendCommand(name, args, (error, reply) => {
        if (error) reject(plain(error));
        else resolve(reply);
      });
    });
  const keyPrefix = String(extras.options?.prefix ?? "");
  return {
    ...command(send),
    keyPrefix,
    scan: (pattern) => scan(send, pattern, keyPrefix),
    isClosed: () => extras.closing === true,
    ...extras.options?.retry_unfulfilled_commands &&
      { resends: socketCounter(extras) },
    onReady: extras.on && ((fn) => void extras.on!("ready", fn)),
  };
}

/** Returns a function that counts the sockets of `client`, which resends on each new one. */
function socketCounter(client: Extras): () => number {
  let last: unknown;
  let count = 0;
  return () => {
    if (client.stream !== last) count++;
    last = client.stream;
    return count;
  };
}

/**
 * Without an answer, the message of versions 2 and 3 begins with the command:
 * `SET can't be processed. …`. That must not count as a reply of the server.
 */
function plain(error: Error): Error {
  return error.name === "AbortError"
    ? new Error(`No reply: ${error.message}`, { cause: error })
    : error;
}
