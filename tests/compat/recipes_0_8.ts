/** The recipes that users have copied from version 0.8.0. They must stay as they are. */
import { idempotent } from "@dreamer/utils/lock/http";

import type { ParsedRequest } from "../../examples/frameworks/protect.ts";
import { locks, refund } from "../../examples/frameworks/shop.ts";
import type { WebhookEvent } from "../../examples/frameworks/webhook.ts";

/** Stands in for your login. Never trust such a header from a client. */
const userOf = (req: ParsedRequest) => String(req.headers["x-user"] || "guest");

/** Runs `work` once for each user and key, and returns the id that it returned. */
export async function protect(
  req: ParsedRequest,
  work: () => Promise<string | void>,
): Promise<string> {
  const key = String(req.headers["idempotency-key"] ?? "");
  // This request is never sent. It only says what a retry must have in common.
  const request = new Request("http://localhost", {
    method: "POST",
    headers: { "Idempotency-Key": key },
    body: JSON.stringify([req.method, req.originalUrl, req.body]),
  });
  const run = async () => new Response(String(await work() ?? ""));
  const options = { caller: () => userOf(req), waitMs: 30_000 };
  const response = await idempotent(locks, run, options)(request);
  if (response.ok) return await response.text();

  const { status, code, detail } = JSON.parse(await response.text());
  // Without `expose`, NestJS 12 would turn the refusal into a 500.
  const refusal = { status, statusCode: status, code, expose: true };
  throw Object.assign(new Error(detail), refusal);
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
