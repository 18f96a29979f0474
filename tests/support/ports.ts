/**
 * Ports of 127.0.0.1 that no other test gets, not even while nothing listens there. The
 * clients of a killed server keep reconnecting, and must not reach that of another test.
 *
 * A process reserves a block of ports until it ends, by listening on the first of them.
 */
import { createServer, type Server } from "node:net";

/** All are below the ports that a system chooses for outgoing connections. */
const FIRST = 15_000;
const BLOCKS = 340;
const BLOCK_SIZE = 50;

const unused: number[] = [];
let reserving: Promise<void> | undefined;

/** A port that is free, and that no running process has got from here. */
export async function freePort(): Promise<number> {
  for (;;) {
    const port = unused.pop();
    if (port === undefined) {
      await (reserving ??= reserve().finally(() => reserving = undefined));
    } else if (await isFree(port)) return port;
  }
}

async function reserve(): Promise<void> {
  // Not always the first block: what an ended process has started may outlive it a little.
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

/** `undefined` if the port is in use. */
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
