/**
 * Makes work safe to retry in Express, Fastify and NestJS. It stores only an id, so the framework
 * still builds each response, and applies its own rules about hidden fields.
 */
import { idempotent } from "@dreamer/utils/lock/http";
import type { IncomingHttpHeaders } from "node:http";

import { locks } from "./shop.ts";

/** What the requests of these frameworks have in common. */
export interface ParsedRequest {
  method: string;
  originalUrl: string;
  headers: IncomingHttpHeaders;
  body: unknown;
}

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
