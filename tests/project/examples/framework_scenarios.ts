/** The scenarios that the recipe for each framework in the manual must pass. */
import { assertEquals, assertNotEquals, assertRejects } from "@std/assert";
import { once } from "node:events";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";

import { provider } from "../../../examples/frameworks/shop.ts";
import { assertPending } from "../../support/pending.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { request } from "./programs.ts";

/** The application must send 504 after `LIMIT_MS` if a request has this header. */
export const TIME_LIMIT = "x-time-limit";
export const LIMIT_MS = 20;

/** Replaces the examples' provider, to count its transfers and to control the first one. */
export class Work implements Disposable {
  runs = 0;
  #first = () => Promise.resolve();
  readonly #original = provider.transfer;

  constructor() {
    provider.transfer = () =>
      ++this.runs === 1 ? this.#first() : Promise.resolve();
  }

  failFirst(): void {
    this.#first = () => Promise.reject(new Error("The provider is down"));
  }

  /** Returns a function that lets the first run finish. */
  holdFirst(): () => void {
    const { promise: finished, resolve: finish } = Promise.withResolvers<
      void
    >();
    this.#first = () => finished;
    return finish;
  }

  async untilStarted(): Promise<void> {
    await until("the work has started", () => this.runs > 0);
  }

  [Symbol.dispose](): void {
    provider.transfer = this.#original;
  }
}

/** How a request differs from Ann's payment of 30. */
interface Changes {
  path?: string;
  amount?: number;
  headers?: Record<string, string>;
  signal?: AbortSignal;
}

/** Returns a function that sends requests with one key. */
function clientOf(url: string) {
  const usual = {
    "Content-Type": "application/json",
    "Idempotency-Key": crypto.randomUUID(),
    "X-User": "ann",
  };
  return ({ path = "/payments", amount = 30, headers, signal }: Changes = {}) =>
    request(url + path, {
      method: "POST",
      headers: { ...usual, ...headers },
      body: JSON.stringify({ amount }),
      signal: signal ?? null,
    });
}

interface Scenario {
  name: string;
  /** How often the work must have run at the end. */
  runs: number;
  play(
    send: ReturnType<typeof clientOf>,
    work: Work,
    server: { openRequests: number },
  ): Promise<void>;
}

const SCENARIOS: Scenario[] = [{
  name: "a retry gets the first result",
  runs: 1,
  async play(send) {
    const first = await send();
    assertEquals([first.status, await send()], [201, first]);
  },
}, {
  name: "a concurrent retry waits for the first result",
  runs: 1,
  async play(send, work, server) {
    const finish = work.holdFirst();
    const first = send();
    await work.untilStarted();
    const retry = send();
    await until("the retry has arrived", () => server.openRequests === 2);
    await assertPending(retry);
    finish();
    assertEquals([(await first).status, await retry], [201, await first]);
  },
}, {
  name: "a changed body or path gets 422",
  runs: 1,
  async play(send) {
    await send();
    assertEquals((await send({ amount: 31 })).status, 422);
    assertEquals((await send({ path: "/refunds" })).status, 422);
  },
}, {
  name: "an empty key gets 400",
  runs: 0,
  async play(send) {
    assertEquals(
      (await send({ headers: { "Idempotency-Key": "" } })).status,
      400,
    );
  },
}, {
  name: "two users with one key get their own results",
  runs: 2,
  async play(send) {
    const ann = await send();
    const bob = await send({ headers: { "X-User": "bob" } });
    assertEquals([ann.status, bob.status], [201, 201]);
    assertNotEquals(bob.text, ann.text);
  },
}, {
  name: "work that has thrown runs again",
  runs: 2,
  async play(send, work) {
    work.failFirst();
    for (const status of [500, 201, 201]) {
      assertEquals((await send()).status, status);
    }
  },
}, {
  name: "an empty result counts as a result",
  runs: 1,
  async play(send) {
    const refund = { path: "/refunds" };
    for (const response of [await send(refund), await send(refund)]) {
      assertEquals(response, { status: 204, text: "" });
    }
  },
}, {
  name: "a hidden field stays hidden",
  runs: 1,
  async play(send) {
    for (const { text } of [await send(), await send()]) {
      assertEquals(Object.keys(JSON.parse(text)), ["id", "amount"]);
    }
  },
}, {
  name: "a client that has left gets the result when it retries",
  runs: 1,
  async play(send, work, server) {
    const finish = work.holdFirst();
    const connection = new AbortController();
    const first = send({ signal: connection.signal });
    await work.untilStarted();
    connection.abort();
    await assertRejects(() => first);
    await until("the server has noticed", () => server.openRequests === 0);
    finish();
    assertEquals((await send()).status, 201);
  },
}, {
  name: "work that outlasts a time limit gives its result to the retry",
  runs: 1,
  async play(send, work) {
    const finish = work.holdFirst();
    const limited = { headers: { [TIME_LIMIT]: "on" } };
    assertEquals((await send(limited)).status, 504);
    await work.untilStarted();
    assertEquals((await send(limited)).status, 504);
    finish();
    assertEquals((await send()).status, 201);
  },
}];

/** Tests each scenario on a new application with the routes of an example. */
export function testFramework(
  framework: string,
  createApp: () => RequestListener | Promise<RequestListener>,
): void {
  for (const { name, runs, play } of SCENARIOS) {
    test(`${framework}: ${name}`, async () => {
      await using server = await listen(await createApp());
      using work = new Work();
      await play(clientOf(server.url), work, server);
      assertEquals(work.runs, runs);
    });
  }
}

/** Serves an application on a free port. */
async function listen(app: RequestListener) {
  let openRequests = 0;
  const server = createServer((request, response) => {
    openRequests++;
    response.on("close", () => openRequests--);
    app(request, response);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    /** How many clients are waiting for a response. */
    get openRequests() {
      return openRequests;
    },
    async [Symbol.asyncDispose]() {
      const closed = once(server.close(), "close");
      server.closeAllConnections();
      await closed;
    },
  };
}
