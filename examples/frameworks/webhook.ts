/**
 * Handles each event of a webhook once, however often its sender delivers it. In any framework,
 * check the sender's signature first, and then respond with the status from `receive()`.
 */
import { idempotent } from "@dreamer/utils/lock/http";

import { locks, type Order, refund } from "./shop.ts";

export interface WebhookEvent {
  id?: string;
  order: Order;
}

/** Stands in for whatever the event asks you to do. */
const handleEvent = (event: WebhookEvent) => refund(event.order);

/** Handles `event` unless that has been done, and returns the status to send. */
export async function receive(event: WebhookEvent): Promise<number> {
  // The request has no body, because two deliveries of one event can differ.
  const request = new Request("http://localhost", {
    method: "POST",
    headers: { "Idempotency-Key": event.id ?? "" },
  });
  const run = () => handleEvent(event).then(() => new Response());
  const options = { caller: () => "webhook:stripe", keep: 7 * 86_400 };
  const { status } = await idempotent(locks, run, options)(request);
  return status;
}
