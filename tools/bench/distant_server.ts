/**
 * A TCP proxy that makes a server seem far away. Unlike the tests' proxies, it delays both
 * directions by a fixed time, and charges a round trip for each new connection, as TCP does.
 */
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

/** A running proxy. */
export interface DistantServer extends AsyncDisposable {
  /** The server's URL, with the address of the proxy. */
  readonly url: string;
}

/** Starts a proxy through which a round trip to `serverUrl` takes `roundTripMs` longer. */
export async function startDistantServer(
  serverUrl: string,
  roundTripMs: number,
): Promise<DistantServer> {
  const { hostname, port } = new URL(serverUrl);
  const sockets = new Set<Socket>();

  /** Forwards one direction of a connection. Nothing leaves `source` before `connectedAt`. */
  function relay(source: Socket, target: Socket, connectedAt: number): void {
    sockets.add(source.setNoDelay());
    let previous: Promise<unknown> = Promise.resolve();
    // Chain the steps, so that none can overtake an earlier one.
    const sendLater = (step: () => void) => {
      const handshakeMs = Math.max(0, connectedAt - performance.now());
      const delay = sleep(handshakeMs + roundTripMs / 2);
      previous = Promise.all([previous, delay]).then(step);
    };
    source.on("data", (chunk) => sendLater(() => target.write(chunk)));
    source.on("error", () => {}).on("close", () => {
      sockets.delete(source);
      sendLater(() => target.end());
    });
  }

  const listener = createServer((client) => {
    const server = connect(Number(port), hostname);
    const connectedAt = performance.now() + roundTripMs;
    relay(client, server, connectedAt);
    relay(server, client, connectedAt);
  });
  await once(listener.listen(0, "127.0.0.1"), "listening");
  const url = new URL(serverUrl);
  url.host = `127.0.0.1:${(listener.address() as AddressInfo).port}`;
  return {
    url: url.href,
    async [Symbol.asyncDispose]() {
      for (const socket of sockets) socket.destroy();
      await new Promise((done) => listener.close(done));
    },
  };
}
