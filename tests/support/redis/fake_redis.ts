/**
 * A fake Redis server that completes the handshake, and lets the test choose every other reply. It
 * is for replies that are hard to provoke from a real server.
 */
import { Buffer } from "node:buffer";
import { createServer, type Socket } from "node:net";

import { parseReply } from "./resp.ts";

/** A running fake server. */
export interface FakeRedis extends AsyncDisposable {
  readonly url: string;
  /** The requests that clients have sent, except for the handshake. Each is a list of words. */
  readonly requests: readonly (readonly string[])[];
  /** Closes every connection and frees the port. */
  stop(): Promise<void>;
}

/** The commands that clients send before they are ready, and the replies that they expect. */
const HANDSHAKE: Record<string, (words: string[]) => string> = {
  HELLO: (words) =>
    `${words[1] === "3" ? "%1" : "*2"}\r\n$5\r\nproto\r\n:${words[1]}\r\n`,
  INFO: () => {
    const info = "redis_version:7.0.15\r\nloading:0\r\nrole:master\r\n";
    return `$${info.length}\r\n${info}\r\n`;
  },
  PING: () => "+PONG\r\n",
  CLIENT: () => "+OK\r\n",
  SELECT: () => "+OK\r\n",
};

/**
 * Starts a fake server.
 *
 * @param replyTo Returns the reply to a request in RESP without the final line break, such as
 * `-LOADING …`, `+OK` or `$-1`.
 */
export async function startFakeRedis(
  replyTo: (words: string[]) => string,
): Promise<FakeRedis> {
  const requests: string[][] = [];
  const sockets = new Set<Socket>();

  const listener = createServer((socket) => {
    sockets.add(socket);
    socket.on("close", () => sockets.delete(socket));
    socket.on("error", () => {});
    socket.setNoDelay(true);
    let pending: Buffer = Buffer.alloc(0);
    socket.on("data", (chunk: Buffer) => {
      pending = Buffer.concat([pending, chunk]);
      // This is not RESP. It may come from an HTTP client whose server had this port earlier.
      if (pending[0] !== "*".charCodeAt(0)) return void socket.destroy();
      for (let next; (next = parseReply(pending));) {
        pending = pending.subarray(next.end);
        const words = [next.value].flat().map(String);
        const handshake = HANDSHAKE[words[0].toUpperCase()];
        if (!handshake) requests.push(words);
        socket.write(handshake?.(words) ?? `${replyTo(words)}\r\n`);
      }
    });
  });
  const port = await new Promise<number>((resolve, reject) => {
    listener.on("error", reject);
    listener.listen(0, "127.0.0.1", () => {
      const address = listener.address();
      resolve(typeof address === "object" && address ? address.port : 0);
    });
  });

  const fake: FakeRedis = {
    url: `redis://127.0.0.1:${port}`,
    requests,
    stop() {
      const closed = new Promise<void>((done) => listener.close(() => done()));
      for (const socket of sockets) socket.destroy();
      return closed;
    },
    [Symbol.asyncDispose]: () => fake.stop(),
  };
  return fake;
}
