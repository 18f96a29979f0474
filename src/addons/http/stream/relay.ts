/** Passes chunks on to a client, and notices when that client leaves or stops reading. */

import { chunkSizeOf } from "../messages.ts";

/** How many bytes we buffer for a slow client before we stop reading the source. */
const BUFFER_BYTES = 1_000_000;

/**
 * Provides the response body that the HTTP client reads. Once that body has been closed, has failed
 * or was cancelled, further chunks are discarded.
 */
export class ClientRelay {
  readonly #onClientGone: (reason: unknown) => void;
  /** The controller of `body`, or `undefined` once that stream has ended. */
  #clientController: ReadableStreamDefaultController<Uint8Array> | undefined;
  #sentBytes = 0;
  /** Resolves the promise of `sendAndWaitForRoom()`, if that is waiting for room in the buffer. */
  #resumeSending = () => {};

  readonly body: ReadableStream<Uint8Array> = new ReadableStream<Uint8Array>(
    {
      start: (controller) => void (this.#clientController = controller),
      pull: () => this.#resumeSending(),
      cancel: (reason) => this.#dropClient(reason),
    },
    { highWaterMark: BUFFER_BYTES, size: chunkSizeOf },
  );

  /** @param onClientGone Called if the client leaves or stops reading. */
  constructor(onClientGone: (reason: unknown) => void) {
    this.#onClientGone = onClientGone;
  }

  /** How many of the sent bytes the client has not read yet. */
  get #unreadBytes(): number {
    return BUFFER_BYTES - (this.#clientController?.desiredSize ?? BUFFER_BYTES);
  }

  /** Queues a chunk for the client. Resolves when there is room for the next one. */
  async sendAndWaitForRoom(chunk: Uint8Array): Promise<void> {
    this.#sentBytes += chunkSizeOf(chunk);
    this.#clientController?.enqueue(chunk);
    if (this.#unreadBytes < BUFFER_BYTES) return;
    await new Promise<void>((resolve) => this.#resumeSending = resolve);
  }

  /** Ends the client's stream after the chunks that it has not read yet. */
  close(): void {
    this.#clientController?.close();
    this.#clientController = undefined;
  }

  /**
   * Fails the client's stream, so that the client doesn't mistake a partial body for a whole one.
   */
  fail(reason: unknown): void {
    this.#clientController?.error(reasonOrClientLeftError(reason));
    this.#clientController = undefined;
    this.#resumeSending();
  }

  /**
   * Drops the client if it reads nothing for `periodMs` although chunks are waiting for it. Returns
   * a function that stops watching.
   */
  startStallWatchdog(periodMs: number): () => void {
    let previous = { sent: 0, read: 0 };
    const timer = setInterval(() => {
      const sent = this.#sentBytes;
      const read = sent - this.#unreadBytes;
      const isStuck = read === previous.read && read < previous.sent;
      if (isStuck) this.#dropClient();
      previous = { sent, read };
    }, periodMs);
    return () => clearInterval(timer);
  }

  #dropClient(reason?: unknown): void {
    const error = reasonOrClientLeftError(reason);
    this.fail(error);
    this.#onClientGone(error);
  }
}

/**
 * Returns `reason` if it is an object, and otherwise an `AbortError` that says that the client has
 * left. When a client disconnects, servers cancel the body with `undefined` or a string.
 */
function reasonOrClientLeftError(reason: unknown): object {
  if (typeof reason === "object" && reason !== null) return reason;
  return new DOMException("The client has left", "AbortError");
}
