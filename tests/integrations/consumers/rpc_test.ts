/** The recipes for tRPC and MCP do their work once, with the real libraries. */
import { Client, InMemoryTransport } from "@modelcontextprotocol/client";
import { McpServer } from "@modelcontextprotocol/server";
import { assertEquals, assertMatch, assertRejects } from "@std/assert";
import { TRPCError } from "@trpc/server";

import { addPayTool } from "../../../examples/frameworks/mcp.ts";
import { router } from "../../../examples/frameworks/trpc.ts";
import { Work } from "../../project/examples/framework_scenarios.ts";
import { test } from "../../support/test.ts";

test("a tRPC mutation pays once, and a changed amount is the client's mistake", async () => {
  using work = new Work();
  const { createPayment } = router.createCaller({ user: "ann" });
  const pay = (amount: number) => createPayment({ key: "7f3a", amount });
  assertEquals(await pay(30), await pay(30));
  const error = await assertRejects(
    () => pay(31),
    TRPCError,
    "another payload",
  );
  assertEquals([error.code, work.runs], ["BAD_REQUEST", 1]);
});

test("an MCP tool pays once, and tells the model about a changed amount", async () => {
  using work = new Work();
  const info = { name: "shop", version: "1.0.0" };
  const [server, client] = [new McpServer(info), new Client(info)];
  addPayTool(server, "acme");
  const [near, far] = InMemoryTransport.createLinkedPair();
  await Promise.all([server.connect(far), client.connect(near)]);
  const pay = (amount: number) =>
    client.callTool({
      name: "pay_invoice",
      arguments: { invoice: "7", amount },
    });
  try {
    assertEquals(await pay(30), await pay(30));
    const { isError, content } = await pay(31);
    assertMatch(JSON.stringify(content), /another payload/);
    assertEquals([isError, work.runs], [true, 1]);
  } finally {
    await client.close();
  }
});
