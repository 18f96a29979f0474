/**
 * Handles each event of a webhook once, however often its sender delivers it. In any framework,
 * check the sender's signature first, and send 200 once `receive()` has resolved.
 */
import { runIdempotent } from "@dreamer/utils/lock/idempotency";

import { locks, type Order, refund } from "./shop.ts";

export interface WebhookEvent {
  id?: string;
  order: Order;
}

/** Stands in for whatever the event asks you to do. */
const handleEvent = (event: WebhookEvent) => refund(event.order);

/** Handles `event` unless that has been done. If this rejects, the sender has to try again. */
export async function receive(event: WebhookEvent): Promise<void> {
  // There is no payload, because two deliveries of one event can differ.
  const options = { caller: "webhook:stripe", key: event.id, keep: 7 * 86_400 };
  const work = async () => void await handleEvent(event); // stores no result
  await runIdempotent(locks, work, options);
}
