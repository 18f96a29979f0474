/** Scripts reach their master through the Cluster client of `@db/redis`. */
import { assertEquals } from "@std/assert";

import { attachDenoRedisAdapter } from "../../../../../src/backends/redis/clients/deno_redis.ts";
import { slotOf } from "../../../../../src/backends/redis/clients/slots.ts";
import { test } from "../../../../support/test.ts";

test("a script reaches its master even if the list of slots is always out of date", async () => {
  const client = {
    get isClosed(): boolean {
      throw new Error("Not implemented");
    },
    get isConnected(): boolean {
      throw new Error("Not implemented");
    },
    sendCommand(command: string, [first]: string[]) {
      if (command === "CLUSTER") {
        return Promise.resolve([[0, 16_383, ["127.0.0.1", 1, "former"]]]);
      }
      return slotOf(first) === slotOf("k")
        ? Promise.resolve("done")
        : Promise.reject(new Error("Too many Cluster redirections?"));
    },
  };
  const port = attachDenoRedisAdapter(client as never);
  assertEquals(await port.eval("return 1", ["k"], []), "done");
});
