/** Defines what `inspectIdempotent()` returns, and builds it from a stored result. */

import type { LockInfo } from "../../api/inspect.ts";
import type { UnexpiredResult } from "../../api/once/find.ts";
import { base64ToBytes, tryDecodeUtf8 } from "./shared/bytes.ts";
import type { StoredEntry } from "./shared/run.ts";

/** The state of an operation, as {@linkcode inspectIdempotent} returns it. */
export type IdempotencyInfo =
  | {
    /**
     * The work never ran, it threw or crashed, or its result has expired or was forgotten. So this
     * state doesn't prove that the work had no effect, such as a payment.
     */
    readonly state: "none";
  }
  | {
    /** The work is running, or its process has died within the last `ttl`. */
    readonly state: "running";
    /** The lock of the run, with the label of its process. */
    readonly lock: LockInfo;
  }
  | {
    /** The work has finished, and retries get its result. */
    readonly state: "done";
    /**
     * What the work returned. For a response, this is the body, whose content type decides between
     * parsed JSON, UTF-8 text and a `Uint8Array`.
     */
    readonly result: unknown;
    /** The status of the response. It is always 200 for `runIdempotent()`. */
    readonly httpStatus: number;
    /** The id of this result, for {@linkcode forgetIdempotent}. It is not a secret. */
    readonly resultId: string;
    /** How much longer the result is remembered, in milliseconds. */
    readonly resultMs: number;
  }
  | {
    /** The work has finished, but its result couldn't be stored in full, so retries get 410. */
    readonly state: "unreplayable";
    /** The status of the response. It is always 200 for `runIdempotent()`. */
    readonly httpStatus: number;
    /** The id of this result, for {@linkcode forgetIdempotent}. It is not a secret. */
    readonly resultId: string;
    /** How much longer retries are refused, in milliseconds. */
    readonly resultMs: number;
  };

const JSON_TYPE = /^[^;]*[/+]json\s*(;|$)/i;
const TEXT_TYPE = /^text\/|^[^;]*[/+](json|xml)\s*(;|$)/i;

/** Returns the state of an operation that has finished. */
export function toIdempotencyInfo(
  { id, keptMs }: UnexpiredResult,
  { status, headers, base64 }: StoredEntry,
): IdempotencyInfo {
  const commonFields = {
    httpStatus: status,
    resultId: id,
    resultMs: Math.ceil(keptMs),
  };
  if (base64 === undefined) return { state: "unreplayable", ...commonFields };
  return {
    state: "done",
    result: decodeBodyByContentType(new Map(headers), base64),
    ...commonFields,
  };
}

/**
 * Decodes a stored body to parsed JSON, text or bytes, according to its headers. Unlike a result of
 * `runIdempotent()`, an HTTP response can have any content type, and a compressed or malformed
 * body.
 */
function decodeBodyByContentType(
  headers: Map<string, string>,
  base64: string,
): unknown {
  const type = headers.get("content-type");
  if (type === undefined && base64 === "") return undefined;
  const bytes = base64ToBytes(base64);
  const encoding = headers.get("content-encoding") ?? "identity";
  if (encoding !== "identity") return bytes;
  // Under Bun, a response made from a string has no `Content-Type`. A retry gets such a body as
  // text, so show it as text here too.
  if (type === undefined) return tryDecodeUtf8(bytes) ?? bytes;
  if (!TEXT_TYPE.test(type)) return bytes;
  const text = new TextDecoder().decode(bytes);
  try {
    return JSON_TYPE.test(type) ? JSON.parse(text) : text;
  } catch {
    return text;
  }
}
