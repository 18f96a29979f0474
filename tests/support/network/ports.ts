/**
 * Hands out ports of 127.0.0.1 that no other test gets, even while nothing listens on them. The
 * clients of a killed server keep reconnecting, and must not reach another test's server.
 *
 * A process reserves a block of ports until it exits, by listening on the block's first port.
 */
import { createServer, type Server } from "node:net";

/** All our ports are below the range that the system uses for outgoing connections. */
const FIRST = 15_000;
const BLOCKS = 340;
const BLOCK_SIZE = 50;

const unused: number[] = [];
let reserving: Promise<void> | undefined;

/** Returns a free port that has not been handed out to any running process. */
export async function freePort(): Promise<number> {
  for (;;) {
    const port = unused.pop();
    if (port === undefined) {
      await (reserving ??= reserve().finally(() => reserving = undefined));
    } else if (await isFree(port)) return port;
  }
}

async function reserve(): Promise<void> {
  // Start at a random block, because servers may briefly outlive the process that started them.
  const offset = Math.floor(Math.random() * BLOCKS);
  for (let block = 0; block < BLOCKS; block++) {
    const first = FIRST + (offset + block) % BLOCKS * BLOCK_SIZE;
    const server = await listen(first);
    if (server === undefined) continue;
    server.unref();
    for (let i = 1; i < BLOCK_SIZE; i++) unused.push(first + i);
    return;
  }
  throw new Error(
    "All ports for tests are reserved. Stop other test runs, and try again",
  );
}

async function isFree(port: number): Promise<boolean> {
  const server = await listen(port);
  if (server === undefined) return false;
  await new Promise((done) => server.close(done));
  return true;
}

/** Listens on `port`, or resolves to `undefined` if the port is in use. */
function listen(port: number): Promise<Server | undefined> {
  return new Promise((resolve, reject) => {
    const server = createServer((socket) => socket.destroy());
    server.on("error", (error: NodeJS.ErrnoException) => {
      if (error.code === "EADDRINUSE") resolve(undefined);
      else reject(error);
    });
    server.listen(port, "127.0.0.1", () => resolve(server));
  });
}
