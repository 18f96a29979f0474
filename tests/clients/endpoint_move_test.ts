/** A managed Redis tells node-redis to go on at another endpoint, without a reconnect. */
import { assert, assertEquals } from "@std/assert";
import { createClient, createClientPool } from "redis";

import { acquireLock } from "@dreamer/utils/lock";
import { type Proxy, startProxy } from "../support/proxy.ts";
import { startGroup } from "../support/redis_sentinel.ts";
import { test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";

/**
 * Has the hand-off come between the first two commands of the next pipeline. It can if the
 * first fills the buffer of the socket, as the next one waits for a turn of the event loop.
 */
function splitNextPipeline(client, from: Proxy, to: Proxy) {
  const send = client._executePipeline;
  client._executePipeline = async function ([first, ...rest], ...more) {
    delete client._executePipeline;
    const before = await send.call(this, [first], ...more);
    const address = `${to.host}:${to.port}`;
    from.say(
      `>4\r\n+MOVING\r\n:1\r\n:15\r\n$${address.length}\r\n${address}\r\n`,
    );
    await until("it has left", () => from.connections === 0);
    return [...before, ...await send.call(this, rest, ...more)];
  };
}

const kinds = {
  "a client with a URL": ({ url }) => createClient({ url }),
  "a client with a host": ({ host, port }) =>
    createClient({ socket: { host, port } }),
  "a pool with a key prefix": ({ url }) =>
    createClientPool({ url, keyPrefix: "app:" }, { maximum: 1 }),
};

for (const [name, open] of Object.entries(kinds)) {
  test(`${name}: a WAIT that went alone to the next endpoint confirms nothing`, async () => {
    await using group = await startGroup();
    await using from = await startProxy(group.primary.port);
    await using to = await startProxy(group.primary.port);
    const client = open(from);
    await client.connect();
    try {
      const split = (one) => splitNextPipeline(one._self, from, to);
      await (client.execute?.(split) ?? split(client));
      const options = { ttl: 60, replicas: 1, waitMs: 20_000 };
      const lock = await acquireLock(client, "k", options);
      const sent = to.requests.map(([command]) => command).join(" ");
      assert(sent.endsWith("EVAL WAIT"), sent);
      assertEquals(await lock.release(), true);
    } finally {
      client.destroy();
    }
    await timersEnd();
  });
}
