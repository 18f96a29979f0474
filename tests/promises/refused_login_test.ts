/** A refused login is named, also where ioredis fails no command with it. */
import { assert, assertRejects } from "@std/assert";
import { inspect } from "node:util";
import { Cluster, Redis } from "ioredis";

import { acquireLock, LockBackendError, redis } from "@dreamer/utils/lock";
import { startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

const password = "hunter2";
const options = { enableOfflineQueue: false };
const CLIENTS: Record<string, (host: string, port: number) => Redis | Cluster> =
  {
    "one server": (host, port) =>
      new Redis({ ...options, host, port, password }),
    "a Cluster": (host, port) =>
      new Cluster([{ host, port }], { ...options, redisOptions: { password } }),
    "a sentinel": (host, port) =>
      new Redis({
        ...options,
        name: "main",
        sentinels: [{ host, port }],
        sentinelPassword: password,
      }),
  };

for (const [name, open] of Object.entries(CLIENTS)) {
  test(
    `ioredis: a login that ${name} refuses is named, and still printed`,
    async () => {
      await using server = await startRedis({ password: "right" });
      const { error: print } = console;
      let printed = "";
      console.error = (text) => printed += text;
      const client = open(server.host, server.port);
      try {
        const on = redis(client);
        await until(
          "it has printed",
          () => printed.includes("Unhandled error"),
        );
        await until("it tries again", () => /connect/.test(client.status));
        const error = await assertRejects(
          () => acquireLock(on, "k"),
          LockBackendError,
          "the client is not connected (its login is refused: WRONGPASS)",
        );
        assert(!inspect(error, { depth: 9 }).includes(password));
      } finally {
        client.on("error", () => {});
        client.disconnect();
        console.error = print;
      }
    },
    { allowTimers: "what a client may still send is released for a while" },
  );
}
