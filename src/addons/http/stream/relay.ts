/** Passes chunks on to a client, and notices when that client leaves or stops reading. */

import { sizeOf } from "../messages.ts";

/** How far the work can run ahead of its client. */
const BUFFER_BYTES = 1_000_000;

/** The stream that a client reads. Once that stream has ended, further chunks are discarded. */
export class Relay {
  readonly #onGone: (reason: unknown) => void;
  /** Is `undefined` once the client's stream has ended. */
  #client: ReadableStreamDefaultController<Uint8Array> | undefined;
  #sentBytes = 0;
  /** Resolves the promise of `send()`, if that is waiting for room in the buffer. */
  #resume = () => {};

  readonly body: ReadableStream<Uint8Array> = new ReadableStream<Uint8Array>({
    start: (controller) => void (this.#client = controller),
    pull: () => this.#resume(),
    cancel: (reason) => this.#dropClient(reason),
  }, { highWaterMark: BUFFER_BYTES, size: sizeOf });

  /** @param onGone Called if the client leaves or stops reading. */
  constructor(onGone: (reason: unknown) => void) {
    this.#onGone = onGone;
  }

  /** How many of the sent bytes the client has not read yet. */
  get #unreadBytes(): number {
    return BUFFER_BYTES - (this.#client?.desiredSize ?? BUFFER_BYTES);
  }

  /** Queues a chunk for the client. Resolves when there is room for the next one. */
  async send(chunk: Uint8Array): Promise<void> {
    this.#sentBytes += sizeOf(chunk);
    this.#client?.enqueue(chunk);
    if (this.#unreadBytes < BUFFER_BYTES) return;
    await new Promise<void>((resolve) => this.#resume = resolve);
  }

  /** Ends the client's stream after the chunks that it has not read yet. */
  close(): void {
    this.#client?.close();
    this.#client = undefined;
  }

  /** Breaks off the client's stream, so that it doesn't take a part of the body for the whole. */
  fail(reason: unknown): void {
    this.#client?.error(toError(reason));
    this.#client = undefined;
    this.#resume();
  }

  /**
   * Drops the client if it reads nothing for `periodMs` although chunks are waiting for it. Returns
   * a function that stops watching.
   */
  watchClient(periodMs: number): () => void {
    let before = { sent: 0, read: 0 };
    const timer = setInterval(() => {
      const sent = this.#sentBytes;
      const read = sent - this.#unreadBytes;
      const isStuck = read === before.read && read < before.sent;
      if (isStuck) this.#dropClient();
      before = { sent, read };
    }, periodMs);
    return () => clearInterval(timer);
  }

  #dropClient(reason?: unknown): void {
    const error = toError(reason);
    this.fail(error);
    this.#onGone(error);
  }
}

/** Servers pass `undefined` or a string as the reason when a client disconnects. */
function toError(reason: unknown): object {
  if (typeof reason === "object" && reason !== null) return reason;
  return new DOMException("The client has left", "AbortError");
}
