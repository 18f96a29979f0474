/** A TCP proxy that counts round trips by the order of requests and replies, without a clock. */
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";

/** A running proxy for the connections of one client. */
export interface RoundTripCounter extends AsyncDisposable {
  readonly url: string;
  /**
   * The round trips so far. Requests with no reply between them count as one, and the handshake of
   * each TCP connection adds one.
   */
  readonly count: number;
  /** Whether the server has yet to reply to the latest request. */
  readonly isAwaitingReply: boolean;
  /** Holds back the server's next reply until `fn` has finished. */
  beforeNextReply(fn: () => Promise<unknown>): void;
}

/** Starts a proxy in front of the local server at `serverUrl`. */
export async function countRoundTrips(
  serverUrl: string,
): Promise<RoundTripCounter> {
  const { port } = new URL(serverUrl);
  const sockets: Socket[] = [];
  let count = 0;
  let isAwaitingReply = false;
  let beforeReply: (() => Promise<unknown>) | undefined;

  const listener = createServer((client) => {
    count++;
    const server = connect(Number(port), "127.0.0.1");
    for (const [socket, other] of [[client, server], [server, client]]) {
      sockets.push(socket.setNoDelay());
      socket.on("error", () => {}).on("close", () => other.destroy());
    }
    client.on("data", (request) => {
      if (!isAwaitingReply) count++;
      isAwaitingReply = true;
      server.write(request);
    });
    let replies = Promise.resolve();
    server.on("data", (reply) => {
      replies = replies.then(beforeReply).then(() => {
        isAwaitingReply = false;
        client.write(reply);
      });
      beforeReply = undefined;
    });
  });
  await once(listener.listen(0, "127.0.0.1"), "listening");
  const address = listener.address() as AddressInfo;

  return {
    url: serverUrl.replace(`:${port}`, `:${address.port}`),
    get count() {
      return count;
    },
    get isAwaitingReply() {
      return isAwaitingReply;
    },
    beforeNextReply: (fn) => void (beforeReply = fn),
    async [Symbol.asyncDispose]() {
      for (const socket of sockets) socket.destroy();
      await new Promise((done) => listener.close(done));
    },
  };
}
