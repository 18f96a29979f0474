/**
 * A web page for people that shows which lock is the problem: who holds it, since when,
 * and who waits for it. Mount it in an app of yours.
 *
 * @module
 */

import { inspection } from "./backends/redis/inspect.ts";
import { connect, type LockTarget } from "./connect.ts";
import {
  checkOptions,
  kindOf,
  outOfRange,
  wrongType,
} from "./core/common/checks.ts";
import { forceRelease } from "./force_release.ts";
import { HTML, SCRIPT, STYLE } from "./page/assets.ts";
import { Overview } from "./page/overview.ts";
import { isFromPage, json, reply } from "./page/responses.ts";

export type { LockTarget };

/** Options of {@linkcode lockPage}. */
export interface LockPageOptions {
  /** Which keys to show: a glob pattern as in Redis. Default: `lock:*`. */
  pattern?: string | undefined;
  /**
   * Whether the sender of a request may release locks by force. Default: nobody may. Who
   * may see the page is up to the app, too: check that before you call the page.
   */
  canRelease?: ((request: Request) => boolean | Promise<boolean>) | undefined;
  /**
   * The nonce of a response, if a `Content-Security-Policy` of the app wants one. Default:
   * none, as script and style come from the same address.
   */
  nonce?: ((request: Request) => string) | undefined;
}

const OPTIONS = new Set(["pattern", "canRelease", "nonce"]);

/** How many locks to show, unless the user wants more; and at most. */
const PAGE_SIZE = 50;
const MOST_ROWS = 500;

/**
 * Makes a handler that serves the page. Mount it at any path, with or without a slash at
 * the end: it only looks at the query. Call it once, not for each request.
 *
 * It asks the server only while somebody looks at the page.
 *
 * @param on Where the locks live; see {@linkcode acquireLock}.
 * @param options Which locks to show, and who may release them.
 * @returns A function that answers a request. It never rejects: an error is shown on the
 * page. It throws a `TypeError` if it is given no `Request`, as by Express.
 * @throws {TypeError | RangeError} `on` is not a client or backend that can list its
 * locks, or an option is bad.
 *
 * @example
 * ```ts
 * import { memory } from "@dreamer/utils/lock/memory";
 * import { lockPage } from "@dreamer/utils/lock/page";
 *
 * const page = lockPage(memory(), { pattern: "lock:*" });
 * const answer = await page(new Request("http://localhost/admin/locks"));
 * if (answer.status !== 200) throw new Error();
 * ```
 */
export function lockPage(
  on: LockTarget,
  options: LockPageOptions = {},
): (request: Request) => Promise<Response> {
  const action = "create the status page";
  checkOptions(action, options, OPTIONS);
  const { pattern = "lock:*", canRelease = () => false, nonce } = options;
  if (typeof pattern !== "string") {
    wrongType(action, "pattern must be a string", pattern);
  }
  if (pattern === "") outOfRange(action, "pattern must not be empty", pattern);
  for (const [name, value] of Object.entries({ canRelease, nonce })) {
    if (value !== undefined && typeof value !== "function") {
      wrongType(action, `${name} must be a function`, value, kindOf(value));
    }
  }
  const overview = new Overview(connect(on, "on", inspection), pattern);

  async function release(request: Request, key: string, id: string) {
    if (!isFromPage(request) || !await canRelease(request)) {
      return json(
        { error: "You do not have permission to release locks." },
        403,
      );
    }
    // Keys that the page does not show are not released either.
    const isReleased = overview.isShown(key) &&
      await forceRelease(on, key, { id });
    await overview.look(key);
    return isReleased
      ? json({})
      : json({ error: "That holder no longer has the lock." }, 409);
  }

  async function answer(request: Request): Promise<Response> {
    const query = new URL(request.url).searchParams;
    const text = (name: string) => query.get(name) ?? "";
    switch (query.get("part")) {
      case "style":
        return reply(STYLE, "text/css");
      case "script":
        return reply(SCRIPT, "text/javascript");
      case "release":
        return request.method === "POST"
          ? await release(request, text("key"), text("id"))
          : json({ error: "Use a POST request to release a lock." }, 405);
      case "data": {
        const count = Number(text("count"));
        const view = await overview.view({
          text: text("q"),
          count: count > 0 ? Math.min(count, MOST_ROWS) : PAGE_SIZE,
          open: text("lock"),
        });
        return json({ ...view, canRelease: await canRelease(request) });
      }
      default: {
        const own = nonce?.(request);
        const html = own === undefined ? HTML : withNonce(HTML, own);
        return reply(html, "text/html", { nonce: own });
      }
    }
  }

  const answerOrSay = async (request: Request) => {
    try {
      return await answer(request);
    } catch (error) {
      return json({ error: String((error as Error)?.message ?? error) }, 503);
    }
  };
  return (request) => {
    // Express and node:http would wait for an answer for ever.
    if (typeof request?.headers?.get !== "function") {
      const rule = "request must be a Request; in Express and node:http, " +
        "wrap the handler in toNode() from docs/page.md";
      wrongType("serve the status page", rule, request, kindOf(request));
    }
    return answerOrSay(request);
  };
}

/** Adds the nonce to the tags that load script and style. */
function withNonce(html: string, nonce: string): string {
  if (!/^[\w+/=-]+$/.test(nonce)) {
    wrongType("serve the status page", "the nonce must be base64", nonce);
  }
  return html.replace(/<(script|link)(?= )/g, `<$1 nonce="${nonce}"`);
}
