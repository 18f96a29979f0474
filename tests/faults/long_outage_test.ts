/** A call that may wait outlasts an outage, however often its client gives up meanwhile. */
import { assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import { withLock } from "@dreamer/utils/lock";
import { pause, systemClock } from "../../src/core/common/clock.ts";
import { startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

const LATE = { allowTimers: "who waited listens on for a second" };

test(
  "a call whose connection broke goes on when it has to ask by another request",
  async () => {
    await using server = await startRedis();
    const client = new Redis(server.url, {
      commandTimeout: 500,
      retryStrategy: () => 100,
    });
    client.on("error", () => {});
    try {
      await until("it is connected", () => client.status === "ready");
      await withLock(client, "first", () => {});
      // So that only the broken connection is a reason to go on.
      await pause(systemClock, 2_500);
      const send = client.sendCommand.bind(client);
      let hasRequestFailed = false;
      client.sendCommand = (command, stream) => {
        // The first attempt and its clean-up do not name this key.
        const isRequest = command.args.includes("{k}:fence");
        command.promise.catch(() => hasRequestFailed ||= isRequest);
        return send(command, stream);
      };
      server.freeze();
      const call = withLock(client, "k", () => "done", { waitMs: 60_000 })
        .catch((error) => error.message);
      await server.kill();
      await until("the next request has failed", () => hasRequestFailed);
      await server.restart();
      assertEquals(await call, "done");
    } finally {
      client.disconnect();
    }
  },
  LATE,
);
