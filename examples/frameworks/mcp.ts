/** Makes a tool of an MCP server safe to call twice. */
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import type { McpServer } from "@modelcontextprotocol/server";
import { z } from "zod";

import { locks, pay } from "./shop.ts";

const inputSchema = z.object({ invoice: z.string(), amount: z.number() });

/** Adds the tool to the server of a `user` who has logged in. */
export function addPayTool(server: McpServer, user: string): void {
  server.registerTool("pay_invoice", { inputSchema }, async (input) => {
    const id = await runIdempotent(locks, async () => (await pay(input)).id, {
      caller: `pay_invoice:${user}`,
      key: input.invoice,
      payload: [input.amount],
    });
    return { content: [{ type: "text", text: `Payment ${id} was made` }] };
  });
}
