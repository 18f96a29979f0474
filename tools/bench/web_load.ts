/**
 * Generates the load for web.ts in a separate process. It writes requests straight to its
 * sockets, because an HTTP client would use more CPU than the server that we measure.
 */
import { once } from "node:events";
import { connect, type Socket } from "node:net";
import process from "node:process";

import { args, lines, say } from "../../tests/support/processes/child.ts";

/** Keeps every connection busy, and counts the responses after the first `leadMs`. */
export interface Job {
  readonly leadMs: number;
  readonly windowMs: number;
}

/** Sends one request after another until `to`. Returns the number of responses since `from`. */
function keepBusy(
  socket: Socket,
  path: string,
  from: number,
  to: number,
): Promise<number> {
  const request = `GET ${path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n`;
  let received = "";
  let count = 0;
  return new Promise((resolve) => {
    socket.on("data", function onData(chunk) {
      received += chunk;
      // The body is "ok", and a runtime may send it with chunked encoding.
      if (!/\r\n(ok|0\r\n\r\n)$/.test(received)) return;
      received = "";
      const at = performance.now();
      if (at >= to) {
        socket.off("data", onData);
        return resolve(count);
      }
      if (at >= from) count++;
      socket.write(request);
    });
    socket.write(request);
  });
}

const [port, connections] = args.map(Number);
const sockets = Array.from(
  { length: connections },
  () => connect(port, "127.0.0.1").setNoDelay().setEncoding("latin1"),
);
await Promise.all(sockets.map((socket) => once(socket, "connect")));
say({ type: "ready" });
for await (const { leadMs, windowMs } of lines<Job>()) {
  const from = performance.now() + leadMs;
  const counts = await Promise.all(
    sockets.map((it, i) => keepBusy(it, `/${i}`, from, from + windowMs)),
  );
  const total = counts.reduce((sum, count) => sum + count, 0);
  say({ type: "finished", requestsPerS: total / windowMs * 1_000 });
}
process.exit();
