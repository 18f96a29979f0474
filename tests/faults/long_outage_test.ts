/** A call that may wait outlasts an outage, however often its client gives up meanwhile. */
import { assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import { once, withLock } from "@dreamer/utils/lock";
import { pause, systemClock } from "../../src/core/util/clock.ts";
import { allClients } from "../support/clients.ts";
import { startProxy } from "../support/proxy.ts";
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

const PATIENT = { waitMs: 60_000 };
const CALLS = {
  "one key": (on) => withLock(on, "cut", () => "done", PATIENT),
  "several keys": (on) => withLock(on, ["cut", "cut2"], () => "done", PATIENT),
  "once()": (on) => once(on, "cut", () => "done", PATIENT),
};

for (const { name, open } of allClients) {
  if (!["redis3", "redis pool", "glide"].includes(name)) continue;
  test(
    `${name}: a call goes on if only its error says that the connection broke`,
    async () => {
      await using server = await startRedis();
      for (const [what, call] of Object.entries(CALLS)) {
        await using wire = await startProxy(server.port);
        await using here = await open(wire.url);
        let isLost = false;
        wire.hangUpOn((words) =>
          !isLost && (isLost = words.some((word) => word.includes("cut")))
        );
        const result = await call(here.client).catch((error) => error.message);
        assertEquals([what, result, isLost], [what, "done", true]);
      }
    },
    LATE,
  );
}

test(
  "a call goes on while ioredis has a new socket, and waits for the server",
  async () => {
    await using server = await startRedis();
    for (const [what, call] of Object.entries(CALLS)) {
      await using wire = await startProxy(server.port);
      const client = new Redis(wire.url, { retryStrategy: () => 1 });
      client.on("error", () => {});
      try {
        await until("it is connected", () => client.status === "ready");
        // As `commandTimeout` would, but at a known moment.
        const send = client.sendCommand.bind(client);
        const sent = [];
        client.sendCommand = (command, stream) => {
          sent.push(command);
          return send(command, stream);
        };
        wire.hold(true);
        const calling = call(client).catch((error) => error.message);
        await until("it has asked", () => sent.length > 0);
        const unanswered = [...sent];
        wire.cut();
        await until("it has a socket", () => client.status === "connect");
        for (const command of unanswered) {
          command.reject(
            new Error("timed out"),
          );
        }
        await pause(systemClock, 0);
        wire.hold(false);
        wire.cut();
        assertEquals([what, await calling], [what, "done"]);
      } finally {
        client.disconnect();
      }
    }
  },
  LATE,
);

test(
  "a call goes on if ioredis gives its command up at the reconnect",
  async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    const client = new Redis(wire.url, {
      autoResendUnfulfilledCommands: false,
    });
    client.on("error", () => {});
    try {
      await until("it is connected", () => client.status === "ready");
      let isLost = false;
      wire.hangUpOn((words) => !isLost && (isLost = words.includes("cut")));
      const result = await CALLS["one key"](client).catch(String);
      assertEquals([result, isLost], ["done", true]);
    } finally {
      client.disconnect();
    }
  },
  LATE,
);
