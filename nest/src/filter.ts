/** An exception filter that tells a client that the lock for its request is taken. */

import { Catch, Logger } from "@nestjs/common";
import {
  LockedError,
  LockNotAcquiredError,
} from "@dreamer/utils/lock/redis-mutex";
import { throwError } from "rxjs";

/** Options of {@linkcode LockNotAcquiredFilter}. */
export interface LockNotAcquiredFilterOptions {
  /** The HTTP status: 423 (Locked) or 409 (Conflict). Default: 423. */
  status?: 423 | 409 | undefined;
}

const STATUS_TEXTS = { 423: "Locked", 409: "Conflict" };
const JSON_CONTENT_TYPE = "application/json; charset=utf-8";

/** The gRPC status for a call that failed because of a conflict with another call. */
const GRPC_ABORTED = 10;

interface NodeResponse {
  headersSent: boolean;
  getHeader?(name: string): unknown;
  writeHead(status: number, headers: Record<string, string>): unknown;
  end(body?: string): unknown;
}

/** The common members of the responses of Express and Fastify. */
interface FrameworkResponse extends NodeResponse {
  /** In Fastify's middleware, the response is Node's own, without `status`, `header` and `send`. */
  status?(code: number): this;
  header(name: string, value: string): this;
  send(body: object): unknown;
  /** Node's response, if this object wraps one, as it does in Fastify. */
  raw?: NodeResponse;
}

/** A client of a NestJS WebSocket gateway: either a Socket.IO socket or a plain WebSocket. */
interface GatewayClient {
  emit(event: string, data: object): unknown;
  /**
   * This is a number only for a plain WebSocket. We have to use `send()` for such a client, because
   * its `emit()` sends nothing over the network.
   */
  readyState?: unknown;
  send(text: string): unknown;
}

/**
 * Tells callers that their lock is taken, in the usual way for their transport. Without this
 * filter, they get an internal error. The response does not name the resource, because its name may
 * be confidential.
 *
 * | transport | response |
 * | --- | --- |
 * | HTTP, on Express and Fastify | 423 (Locked) or 409 (Conflict), with `Retry-After` in seconds |
 * | GraphQL | an error with the extensions `code` (`LOCKED` or `CONFLICT`) and `retryAfterMs` |
 * | microservices | an error with `status`, `message`, `code` and `retryAfterMs` |
 * | gRPC | the status `ABORTED` |
 * | WebSockets | an `exception` event with the same fields, and a `cause` |
 *
 * In a microservice, the filter also logs a warning, because the sender of an event gets no reply.
 * NestJS doesn't tell a filter whether it is handling an event or a request, so the warning is
 * logged for requests too, except over gRPC.
 *
 * NestJS does not apply global filters to WebSocket gateways, so add `UseFilters()` to each
 * gateway.
 *
 * @example For the whole application
 * ```ts
 * import { Module } from "@nestjs/common";
 * import { APP_FILTER } from "@nestjs/core";
 * import { LockNotAcquiredFilter } from "@dreamer/lock-nest";
 *
 * class AppModule {}
 * Module({
 *   providers: [{ provide: APP_FILTER, useClass: LockNotAcquiredFilter }],
 * })(AppModule);
 * ```
 *
 * @example For one controller or method, with another status
 * ```ts
 * import { UseFilters } from "@nestjs/common";
 * import { LockNotAcquiredFilter } from "@dreamer/lock-nest";
 *
 * class Accounts {}
 * UseFilters(new LockNotAcquiredFilter({ status: 409 }))(Accounts);
 * ```
 */
export class LockNotAcquiredFilter {
  readonly #status: 423 | 409;

  /**
   * Creates a filter that responds with `status`.
   *
   * @throws {RangeError} The status is neither 423 nor 409.
   */
  constructor({ status = 423 }: LockNotAcquiredFilterOptions = {}) {
    if (!Object.hasOwn(STATUS_TEXTS, status)) {
      throw new RangeError(
        `Cannot create a LockNotAcquiredFilter: status must be 423 or 409, got ${status}`,
      );
    }
    this.#status = status;
  }

  /**
   * Called by NestJS with the error and the request that caused it.
   *
   * @returns For a microservice, an `Observable` that fails with the response.
   * @throws {Error} For GraphQL, the error to send to the caller.
   */
  catch(
    error: LockNotAcquiredError,
    host: {
      getType(): string;
      switchToHttp(): { getResponse(): unknown };
      switchToRpc?(): { getContext(): unknown };
      switchToWs?(): { getClient(): unknown; getPattern?(): string };
    },
  ): unknown {
    const type = host.getType();
    // Don't send the message of a RedisMutex's `LockedError` to the client, because it names the
    // resources, which may be confidential.
    const genericMessage = "Operation in progress, please try again later";
    const message =
      error instanceof LockedError || error.message.startsWith(genericMessage)
        ? genericMessage
        : error.message;
    const { retryAfterMs = 1_000 } = error;
    if (type === "http") {
      const response = host.switchToHttp().getResponse() as FrameworkResponse;
      this.#sendHttpResponse(response, message, retryAfterMs);
      return;
    }
    const code = STATUS_TEXTS[this.#status].toUpperCase();
    const payload = { status: "error", message, code, retryAfterMs };
    if (type === "graphql") {
      // GraphQL servers send the `extensions` of any thrown error to the client.
      const extensions = { code, retryAfterMs };
      throw Object.assign(new Error(message), { extensions });
    }
    if (type === "rpc") {
      const isGrpc = isGrpcMetadata(host.switchToRpc?.().getContext());
      if (!isGrpc) {
        new Logger("LockNotAcquiredFilter").warn(
          `A message was not handled, because the lock "${error.key}" is taken. ` +
            "If it was an event, its sender is not notified. To wait for the lock, set waitMs.",
        );
      }
      return throwError(() =>
        isGrpc ? { code: GRPC_ABORTED, message } : payload
      );
    }
    if (type === "ws") {
      const ws = host.switchToWs?.();
      const cause = { pattern: ws?.getPattern?.() };
      sendExceptionEvent(ws?.getClient() as GatewayClient, {
        ...payload,
        cause,
      });
    }
    // For any other transport, return nothing, so that NestJS handles the error itself.
  }

  #sendHttpResponse(
    response: FrameworkResponse,
    message: string,
    retryAfterMs: number,
  ): void {
    const raw = response.raw ?? response;
    if (raw.headersSent) {
      raw.end();
      return;
    }
    const statusCode = this.#status;
    const body = { statusCode, message, error: STATUS_TEXTS[statusCode] };
    const retryAfterSeconds = String(Math.ceil(retryAfterMs / 1_000));
    if (response.status === undefined) {
      raw.writeHead(statusCode, {
        "Retry-After": retryAfterSeconds,
        "Content-Type": JSON_CONTENT_TYPE,
      });
      raw.end(JSON.stringify(body));
      return;
    }
    const reply = response.status(statusCode).header(
      "Retry-After",
      retryAfterSeconds,
    );
    // The route may have set another content type. Fastify would then refuse to send an object.
    if (response.getHeader?.("Content-Type") !== undefined) {
      reply.header("Content-Type", JSON_CONTENT_TYPE);
    }
    reply.send(body);
  }
}
Catch(LockNotAcquiredError)(LockNotAcquiredFilter);

/** Whether `context` is gRPC's `Metadata` object, which shows that a call came over gRPC. */
function isGrpcMetadata(context: unknown): boolean {
  return typeof (context as { getMap?: unknown } | undefined)?.getMap ===
    "function";
}

/** Sends an `exception` event to a WebSocket client, in the same format as NestJS does. */
function sendExceptionEvent(client: GatewayClient, data: object): void {
  const event = "exception";
  if (typeof client.readyState === "number") {
    client.send(JSON.stringify({ event, data }));
  } else client.emit(event, data);
}
