/**
 * A subscription that is cancelled while it connects closes its socket, even if the server never
 * replies.
 */
import { Redis } from "ioredis";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import pg from "pg";

import { createPgAdapter } from "../../../src/backends/postgres/clients/pg.ts";
import { attachIoredisAdapter } from "../../../src/backends/redis/clients/ioredis.ts";
import type { SubscriptionListener } from "../../../src/backends/shared/connections.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const CHANNEL = "lock:inbox:0123456789abcdef";
const ignore = () => {};
const LISTENER: SubscriptionListener = {
  onMessage: ignore,
  onReady: ignore,
  onFail: ignore,
  onConnectionLost: ignore,
  onClosed: ignore,
};

async function startMute() {
  const sockets: Socket[] = [];
  const server = createServer({ allowHalfOpen: true }, (socket) => {
    sockets.push(socket.on("error", ignore).resume());
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  return {
    address: { host: "127.0.0.1", port },
    sockets,
    [Symbol.dispose]() {
      for (const socket of sockets) socket.destroy();
      server.close();
    },
  };
}

test("pg: cancelling a subscription destroys a connection that hangs during login", async () => {
  using mute = await startMute();
  const clients: pg.Client[] = [];
  class Client extends pg.Client {
    constructor(options?: pg.ClientConfig) {
      super(options);
      clients.push(this);
    }
  }
  const pool = new pg.Pool({ ...mute.address, user: "lock", Client });
  const end = createPgAdapter(pool).listen!(CHANNEL, LISTENER);
  await until(
    "the client starts to log in",
    () => mute.sockets[0]?.bytesRead > 0,
  );
  end();
  await until(
    "the socket is destroyed",
    () => clients[0].connection.stream.destroyed,
  );
});

test(
  "ioredis: cancelling a subscription closes the connection to an unresponsive sentinel",
  async () => {
    using mute = await startMute();
    const sentinels = [mute.address];
    const client = new Redis({ sentinels, name: "locks", lazyConnect: true });
    const end = attachIoredisAdapter(client).listen!(CHANNEL, LISTENER);
    await until(
      "the client has sent a request",
      () => mute.sockets[0]?.bytesRead > 0,
    );
    end();
    await until("the client has hung up", () => mute.sockets[0].readableEnded);
  },
  { allowTimers: "ioredis waits for the sentinel to hang up, too" },
);
