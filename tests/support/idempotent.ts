/** Requests and handlers for the tests of `idempotent()`. */
import type { LockTarget } from "@dreamer/utils/lock";
import { idempotent, type IdempotentOptions } from "@dreamer/utils/lock/http";

export type Handler = (request: Request) => Response | Promise<Response>;

const caller = ({ headers }: Request) => headers.get("X-User") ?? "ann";

export const wrap = (
  on: LockTarget,
  handler: Handler,
  options: Partial<IdempotentOptions> = {},
) => idempotent(on, handler, { caller, ...options });

export function post(
  key: string | null,
  init: RequestInit = {},
  path = "/pay",
) {
  const headers = new Headers(init.headers);
  if (key !== null) headers.set("Idempotency-Key", key);
  const all = {
    method: "POST",
    body: "30 €",
    duplex: "half",
    ...init,
    headers,
  };
  return new Request(`http://localhost${path}`, all);
}

/** Returns a handler whose response has the number of the run. */
export function counter(init: ResponseInit = {}): Handler {
  let runs = 0;
  return () => new Response(`run ${++runs}`, init);
}

/** Returns a handler that responds when the test tells it to. */
export function slow() {
  let start = () => {}, finish = () => {};
  const started = new Promise<void>((resolve) => start = resolve);
  const finished = new Promise<void>((resolve) => finish = resolve);
  const handler = () => (start(), finished.then(() => new Response("paid")));
  return { handler, started, finish };
}

/** Returns the status and the text, or the code of a refusal. */
export async function summary(
  pending: Response | Promise<Response>,
): Promise<string> {
  const response = await pending;
  const { status, headers } = response;
  if (headers.get("Content-Type") === "application/problem+json") {
    return `${status} ${(await response.json()).code}`;
  }
  const mark = headers.get("Idempotent-Replayed") === "true" ? " again" : "";
  return `${status} ${await response.text()}${mark}`;
}

/** Sends the requests one after another. */
export async function send(handle: Handler, ...requests: Request[]) {
  const summaries: string[] = [];
  for (const request of requests) {
    summaries.push(await summary(handle(request)));
  }
  return summaries;
}

export const twice = (handle: Handler) => send(handle, post("k"), post("k"));

/** Returns the key of the lock for Ann's `Idempotency-Key`. Other versions use the same key. */
export const lockOf = (key: string) =>
  `lock:idempotency:49915e0d7d4b402e3017d010bc1c0e83:${
    encodeURIComponent(key)
  }`;
