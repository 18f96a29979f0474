/** When a subscription stops opening connections. */
import { assertEquals } from "@std/assert";

import { countConnections } from "../../../src/clients/connections.ts";
import { test } from "../../support/test.ts";

/** After which of the connections that are subscribed for so long it gives up. */
function givenUpAfter(lifetimesMs: number[]): number | undefined {
  let now = 0;
  const connections = countConnections({ now: () => now });
  for (const [nth, ms] of lifetimesMs.entries()) {
    connections.opened();
    connections.subscribed();
    now += ms;
    if (connections.lost() === "give up") return nth + 1;
  }
}

test("a subscription gives up after five short connections in a row", () => {
  assertEquals(givenUpAfter(Array(9).fill(999)), 5);
  assertEquals(givenUpAfter(Array(9).fill(1_000)), undefined);
  assertEquals(givenUpAfter([1, 1, 1, 1, 1_000, 1, 1, 1, 1, 1]), 10);
});
