/** `min-replicas-to-write` is enforced separately for each master of a Cluster. */
import { assertEquals, assertRejects } from "@std/assert";

import type { RedisAdapter } from "../../../../../src/backends/redis/clients/adapter.ts";
import { installMinReplicasGuard } from "../../../../../src/backends/redis/probes/min_replicas.ts";
import { test } from "../../../../support/test.ts";

const MASTERS = {
  shows: { masterOf: (slot: number) => `${slot >> 13}` },
  hides: {},
};

for (const [how, masters] of Object.entries(MASTERS)) {
  const client = `a client that ${how} its masters`;
  test(`${client} respects min-replicas-to-write on each of them`, async () => {
    const port: RedisAdapter = {
      ...masters,
      isCluster: true,
      setIfAbsent: (key) =>
        key.includes("{a}")
          ? Promise.reject(new Error("NOREPLICAS Too few"))
          : Promise.resolve("OK"),
      eval: () => Promise.resolve(1),
    };
    installMinReplicasGuard(port, true);
    assertEquals(await port.eval("", ["b"], ["me"]), 1);
    await assertRejects(
      () => port.eval("", ["a"], ["me"]),
      Error,
      "NOREPLICAS",
    );
  });
}
