/** The adapter for Valkey GLIDE follows changes in a Cluster, and supports compression. */
import { assertEquals, assertRejects } from "@std/assert";

import { createGlideAdapter } from "../../../../../src/backends/redis/clients/glide.ts";
import { installMinReplicasGuard } from "../../../../../src/backends/redis/probes/min_replicas.ts";
import { testInFakeTime } from "../../../../support/time/fake_time.ts";

/** A client whose scripts fail with `text` until it has been sent a plain write. */
function atFormerMaster(text: string) {
  const sent: string[] = [];
  const client = {
    fcallWithRoute() {},
    close() {},
    customCommand([name, ...rest]: string[]) {
      sent.push(name === "EVAL" ? name : [name, ...rest].join(" "));
      return sent.includes("RENAMENX k k")
        ? Promise.resolve(1)
        : Promise.reject(new Error(text));
    },
  };
  const port = createGlideAdapter(client);
  return { run: () => port.eval("return 1", ["k"], []), sent };
}

testInFakeTime(
  "GLIDE: a script that a former master refuses is sent to the new one",
  async () => {
    const { run, sent } = atFormerMaster(
      "An error was signalled by the server: - ReadOnly: You can't write",
    );
    assertEquals(await run(), 1);
    assertEquals(sent, ["EVAL", "RENAMENX k k", "EVAL"]);
  },
);

testInFakeTime(
  "GLIDE: scripts that time out are not repeated, but the next script finds the new master",
  async () => {
    const { run, sent } = atFormerMaster("timed out");
    await Promise.all([0, 1].map(() => assertRejects(run, Error, "timed out")));
    assertEquals(sent, ["EVAL", "EVAL", "RENAMENX k k"]);
    assertEquals(await run(), 1);
  },
);

testInFakeTime(
  "GLIDE: a removed node doesn't make a scan return no keys",
  async () => {
    const list = async (emptyReplies: number) => {
      const client = {
        fcallWithRoute() {},
        close() {},
        customCommand: ([name]: string[]) =>
          Promise.resolve(
            name !== "CLUSTER"
              ? ["0", ["k"]]
              : emptyReplies-- > 0
              ? []
              : [[0, 16_383, ["", 1, "a"]]],
          ),
      };
      const port = createGlideAdapter(client);
      const keys: string[] = [];
      for await (const page of port.scan!("*")) keys.push(...page);
      return keys;
    };
    assertEquals(await list(2), ["k"]);
    await assertRejects(() => list(Infinity), Error, "CLUSTERDOWN");
  },
);

testInFakeTime(
  "GLIDE: SET runs as a script only with compression, after the check for replicas",
  async () => {
    for (const enabled of [false, true]) {
      const sent: string[] = [];
      const client = {
        config: { compression: { enabled } },
        close() {},
        customCommand: ([name]: string[]) => Promise.resolve(sent.push(name)),
      };
      const port = createGlideAdapter(client);
      installMinReplicasGuard(port, true);
      await port.setIfAbsent("k", "owner", "EX", 1);
      assertEquals(sent, enabled ? ["SET", "EVAL"] : ["SET"]);
    }
  },
);
