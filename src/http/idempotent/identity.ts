/**
 * Recognizes a retry by its key and its fingerprint. Both are stored on the server, where other
 * versions read them, so their format must not change.
 */

import { checkKey, kindOf, wrongType } from "../../core/common/checks.ts";
import { lockKey } from "../../core/common/keys.ts";
import {
  type Bytes,
  concat,
  copyOfBody,
  readBody,
  toLatin1,
} from "../messages.ts";
import { sha256 } from "./sha256.ts";

/** The header in which a client sends its key. */
export const HEADER = "Idempotency-Key";

/** Captures the boundary in the `Content-Type` of a form. */
const BOUNDARY = /^multipart\/.*;\s*boundary="?([^";]+)/i;

/** What a request has in common with its retries. */
export interface Identity {
  /** The key of the lock, which stands for the caller and its `Idempotency-Key`. */
  readonly key: string;
  /** A hash of what the request asks for. */
  readonly fingerprint: string;
  /** The address at which the request has arrived. */
  readonly url: string;
}

/**
 * Returns the identity of a request, or the client's mistake. The request stays usable.
 *
 * @param callerId The result of the option `caller`.
 * @throws {TypeError | RangeError} `callerId` is invalid, or the body has already been read.
 */
export async function identify(
  request: Request,
  callerId: unknown,
  maxBytes: number,
): Promise<Identity | "invalid-key" | "too-large"> {
  const caller = callerOf(callerId);
  const idempotencyKey = parseKey(request.headers.get(HEADER) ?? "");
  if (idempotencyKey === undefined) return "invalid-key";
  if (request.bodyUsed) {
    const why = "its body has been read. Call idempotent() before a validator";
    throw new TypeError(`Cannot identify a request: ${why}`);
  }
  if (Number(request.headers.get("Content-Length")) > maxBytes) {
    return "too-large";
  }
  const body = await readBody(copyOfBody(request), maxBytes);
  if (body === "too-large") return body;
  return {
    key: await lockKeyOf(caller, idempotencyKey),
    fingerprint: await fingerprintOf(request, body),
    url: request.url,
  };
}

/** Returns the key in an `Idempotency-Key` header, or `undefined` if it is invalid. */
function parseKey(header: string): string | undefined {
  const quoted = /^"((?:[^"\\]|\\["\\])*)"$/.exec(header)?.[1];
  const key = header.startsWith('"') ? quoted?.replace(/\\(.)/g, "$1") : header;
  return /^[ -~]{1,255}$/.test(key ?? "") ? key : undefined;
}

/** Returns the result of the option `caller` as a string. A rounded number could be another's id. */
function callerOf(id: unknown): string {
  if (typeof id === "bigint" || Number.isSafeInteger(id)) return String(id);
  const [action, name] = ["identify a caller", "the result of caller"];
  if (typeof id !== "string") {
    const rule =
      "must be a string or a safe integer, or false to run unprotected";
    wrongType(action, `${name} ${rule}`, id, kindOf(id));
  }
  checkKey(action, id, name, kindOf(id));
  return id;
}

/** Builds the lock's key. It has only a hash of `caller`, which may be a secret. */
async function lockKeyOf(caller: string, key: string): Promise<string> {
  const hash = await sha256(new TextEncoder().encode(caller));
  return lockKey("idempotency", hash.slice(0, 32), encodeURIComponent(key));
}

/** Hashes what a request asks for. It leaves out the host, which can differ between servers. */
function fingerprintOf(
  { method, url, headers }: Request,
  body: Bytes,
): Promise<string> {
  const { pathname, search } = new URL(url);
  const target = pathname + search;
  const boundary = BOUNDARY.exec(headers.get("Content-Type") ?? "")?.[1];
  if (boundary === undefined) {
    return sha256(concat([toJSONBytes([method, target]), body]));
  }
  // A client chooses a new boundary each time it sends a form, so hash only the parts.
  const parts = toLatin1(body).split(`--${boundary}`);
  return sha256(toJSONBytes([method, target, parts]));
}

function toJSONBytes(value: unknown): Bytes {
  return new TextEncoder().encode(JSON.stringify(value));
}
