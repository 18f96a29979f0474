/** A payment endpoint behind `idempotent()`, for tests that count how often its handler runs. */
import type { LockTarget } from "@dreamer/utils/lock";
import { idempotent } from "@dreamer/utils/lock/http";
import { until } from "../time/until.ts";

/** One payment, which a client sends to any server as often as it likes. */
export class Payment {
  /** How often a handler has run for this payment. */
  runs = 0;
  readonly #key: string;
  /** Promises for the work that continues after a response. */
  readonly #background: Promise<void>[] = [];

  constructor(key: string = crypto.randomUUID()) {
    this.#key = key;
  }

  /** Sends the request to the server that uses `on`. Returns the status, and the text of a success. */
  async send(on: LockTarget, work: () => unknown = () => {}): Promise<string> {
    const handle = idempotent(on, async () => {
      const run = ++this.runs;
      await work();
      return new Response(`run ${run}`);
    }, {
      caller: () => "ann",
      ttl: 600,
      waitUntil: (promise) => this.#background.push(promise),
      onError() {},
    });
    const init = { method: "POST", headers: { "Idempotency-Key": this.#key } };
    const response = await handle(new Request("http://localhost/pay", init));
    const text = await response.text();
    return response.ok ? `200 ${text}` : `${response.status}`;
  }

  /** Sends the request, and resolves once its handler runs. `finish()` returns what `send()` does. */
  async start(on: LockTarget): Promise<{ finish: () => Promise<string> }> {
    let resume: (() => void) | undefined;
    const sending = this.send(
      on,
      () => new Promise<void>((done) => resume = done),
    );
    await until("the handler runs", () => resume !== undefined);
    return { finish: () => (resume!(), sending) };
  }

  /** Sends the request again for as long as its status is one of `statuses`. */
  async retry(
    on: LockTarget,
    statuses: string[] = ["409", "503"],
  ): Promise<string> {
    let reply = "";
    await until(
      "a retry gets through",
      async () => !statuses.includes(reply = await this.send(on)),
    );
    return reply;
  }

  /** Resolves when every server has finished storing its response. */
  async settled(): Promise<void> {
    await Promise.all(this.#background);
  }
}
