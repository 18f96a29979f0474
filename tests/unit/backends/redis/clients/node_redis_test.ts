/** The adapter for node-redis chooses the right methods for each kind of client. */
import { EventEmitter } from "node:events";
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import type { NodeRedisClient } from "../../../../../src/backends/redis/clients/node_redis.ts";
import { attachNodeRedisAdapter } from "../../../../../src/backends/redis/clients/node_redis.ts";
import { testInFakeTime } from "../../../../support/time/fake_time.ts";
import { test } from "../../../../support/test.ts";
import { until } from "../../../../support/time/until.ts";

/** A client that grants everything, and records which of its methods were called. */
function fakeClient(more: object) {
  const by: string[] = [];
  const stub = (name: string, reply: unknown) => () => {
    by.push(name);
    return Promise.resolve(reply);
  };
  const client = {
    isOpen: true,
    set: stub("set", "OK"),
    eval: stub("eval", 1),
    evalSha: stub("evalSha", 1),
    sendCommand: ([name]: string[]) => {
      by.push(name);
      return Promise.resolve(name === "SET" ? "OK" : 1);
    },
    duplicate: () => {},
    ...more,
  };
  return { client: client as NodeRedisClient, by };
}

async function wayTo(more: object): Promise<string[]> {
  const { client, by } = fakeClient(more);
  // Get the permission check, which precedes a client's first lock, out of the way.
  await acquireLock(client, "first");
  by.length = 0;
  const lock = await acquireLock(client, "k");
  assertEquals(await lock.release(), true);
  return by;
}

const WORDS = ["SET", "EVALSHA"];
const TYPED = ["set", "evalSha"];
const plain = { destroy: () => {}, options: {} };

test("node-redis: only a plain client reports its reconnects", () => {
  const on = () => {};
  const onReady = (more: object) =>
    attachNodeRedisAdapter(
      fakeClient({ ...plain, on, isReady: true, ...more }).client,
    )
      .onReady;
  assertEquals(typeof onReady({}), "function");
  // The Cluster client of version 6 has `isReady`, but never emits `ready`.
  assertEquals(onReady({ masters: [] }), undefined);
});

test("node-redis: a plain client gets raw commands", async () => {
  assertEquals(await wayTo(plain), WORDS);
});

test("node-redis: other clients get typed commands", async () => {
  const prefixed = { ...plain, options: { keyPrefix: "app:" } };
  assertEquals(await wayTo(prefixed), TYPED);
  // A client returned by withCommandOptions().
  assertEquals(await wayTo({ ...plain, _commandOptions: {} }), TYPED);
  // A client of version 4, a pool, and a Cluster client.
  assertEquals(await wayTo({ options: {} }), TYPED);
  assertEquals(await wayTo({ ...plain, duplicate: undefined }), TYPED);
  assertEquals(await wayTo({ ...plain, masters: [], slots: [] }), TYPED);
});

testInFakeTime(
  "node-redis: closing a Cluster client ends its subscription",
  async () => {
    const cluster = Object.assign(new EventEmitter(), {
      isOpen: true,
      masters: [],
      duplicate() {},
    });
    let wasNotified = false;
    attachNodeRedisAdapter(cluster as unknown as NodeRedisClient).listen!(
      "channel",
      {
        onMessage() {},
        onReady() {},
        onFail() {},
        onConnectionLost() {},
        onClosed: () => wasNotified = true,
      },
    );
    assertEquals(wasNotified, false, "it is open");
    cluster.isOpen = false;
    await until(
      "the listener learns that the client is closed",
      () => wasNotified,
    );
    assertEquals(cluster.eventNames(), []);
  },
);

test("node-redis: a command that a Cluster client dropped with a former master is sent again", async () => {
  const replies = [new Error("Disconnects client"), 0];
  const { client } = fakeClient({
    ...plain,
    masters: [],
    slots: [],
    evalSha() {
      const reply = replies.shift();
      return reply ? Promise.reject(reply) : Promise.resolve(reply);
    },
  });
  const lock = await acquireLock(client, "k");
  // The release counts as successful, because the dropped command may have freed the lock.
  assertEquals([await lock.release(), replies], [true, []]);
});
