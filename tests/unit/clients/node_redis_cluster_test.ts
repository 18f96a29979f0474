/** How a Cluster client of node-redis is led to the successor of a master. */
import { assertEquals, assertRejects } from "@std/assert";

import { nodeRedis } from "../../../src/clients/node_redis.ts";
import { settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

for (const [port, probes] of [[1, 0], [2, 3]]) {
  test(`after CLUSTERDOWN, ${probes} nodes are to redirect it if the slot is at port ${port}`, async () => {
    const master = { id: "a", address: "127.0.0.1:1" };
    const sent: string[] = [];
    const client = {
      isOpen: true,
      masters: [master],
      replicas: [{}, {}],
      slots: Array.from({ length: 16_384 }, () => ({ master })),
      destroy() {},
      eval: () => Promise.reject(new Error("CLUSTERDOWN The cluster is down")),
      sendCommand(_key: unknown, _isReadonly: boolean, [name]: string[]) {
        sent.push(name);
        return Promise.resolve([[0, 16_383, ["127.0.0.1", port, "b"]]]);
      },
    };
    await assertRejects(
      () => nodeRedis(client as never).eval("return 1", ["k"], []),
      Error,
      "CLUSTERDOWN",
    );
    await settle();
    assertEquals(sent.filter((name) => name === "PTTL").length, probes);
  });
}

const ASKED: [sentence: string, areReady: boolean[], expected: string[]][] = [
  ["only the other masters are asked, and none that is disconnected", [
    true,
    true,
    false,
  ], ["127.0.0.1:1"]],
  ["all are asked if those that are connected may all hang", [
    true,
    true,
    false,
    false,
    false,
  ], Array(5).fill("any")],
];

for (const [sentence, areReady, expected] of ASKED) {
  test(sentence, async () => {
    const masters = areReady.map((isReady, i) => ({
      address: `127.0.0.1:${i}`,
      client: { isReady },
    }));
    const asked: string[] = [];
    const answer = (address: string) => {
      asked.push(address);
      return Promise.resolve([]);
    };
    const client = {
      isOpen: true,
      masters,
      slots: Array.from({ length: 16_384 }, () => ({ master: masters[0] })),
      destroy() {},
      eval: () => Promise.reject(new Error("CLUSTERDOWN The cluster is down")),
      sendCommand: () => answer("any"),
      nodeClient: ({ address }: { address: string }) => ({
        sendCommand: () => answer(address),
      }),
    };
    await nodeRedis(client as never).eval("return 1", ["k"], []).catch(
      () => {},
    );
    await settle();
    assertEquals(asked, expected);
  });
}
