/**
 * {@linkcode runIdempotent} makes work safe to retry in a queue consumer, a webhook or a route.
 *
 * @module
 */

export { IdempotencyError } from "./error.ts";
export type { RunIdempotentOptions } from "./options.ts";
export { runIdempotent } from "./run_idempotent.ts";
