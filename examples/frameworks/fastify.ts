/** Makes the routes of a Fastify application safe to retry. Add them with `addPayments(app)`. */
import type { FastifyInstance } from "fastify";

import { protect } from "./protect.ts";
import { findPayment, type Order, pay, refund } from "./shop.ts";

const amount = { type: "number", exclusiveMinimum: 0 };
const schema = {
  body: { type: "object", properties: { amount }, required: ["amount"] },
  // Fastify sends only these fields, to the first request and to a retry.
  response: {
    201: { type: "object", properties: { id: { type: "string" }, amount } },
  },
};

export function addPayments(app: FastifyInstance): void {
  app.post<{ Body: Order }>("/payments", { schema }, async (req, reply) => {
    const id = await protect(req, async () => (await pay(req.body)).id);
    return reply.code(201).send(findPayment(id));
  });

  app.post<{ Body: Order }>("/refunds", { schema }, async (req, reply) => {
    await protect(req, () => refund(req.body));
    return reply.code(204).send();
  });
}
