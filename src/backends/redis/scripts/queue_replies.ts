/** Reads what the scripts of the wait queue answer and publish. */

import type {
  Notification,
  QueueGrant,
  QueuePosition,
  Release,
} from "../../../core/backend/server_queue.ts";
import type { Message } from "../../shared/subscription.ts";
import {
  meaningOf,
  toLeftMs,
  toNumber,
  toVerdict,
  UnexpectedReply,
} from "../commands/script.ts";

/** The verdict alone; or that, the answer to the next request, and notifications. */
export function toRelease(reply: unknown): Release {
  if (!Array.isArray(reply)) return { verdict: toVerdict(reply) };
  const verdict = toVerdict(reply[0]);
  const next = reply[1] ? toAnswer(String(reply[1])) : undefined;
  const notifications: Notification[] = [];
  for (let i = 2; i < reply.length; i++) {
    const message = toMessage(String(reply[i]));
    if (message?.type !== "notified") throw new UnexpectedReply();
    notifications.push(message);
  }
  return { verdict, next, notifications };
}

/**
 * `1 <lease> <token>`, with a 2 for what was ours before; or
 * `0 <left> <s> <µs> <ticket> <position> <kind>`: of what kind is the sum of 1
 * for an external holder, and 2 for a request that had been dropped.
 */
export function toAnswer(text: string): QueueGrant | QueuePosition {
  const fields = text.split(" ");
  const leftMs = toLeftMs(fields[1]);
  const kind = meaningOf(fields[0], KINDS);
  if (kind !== "taken") {
    const fencingToken = toToken(fields[2]);
    return { granted: true, leftMs, fencingToken, wasOurs: kind === "ours" };
  }
  const flags = toNumber(fields[6]);
  return {
    granted: false,
    retryAfterMs: Number.isFinite(leftMs) ? leftMs : undefined,
    serverTime: toMs(fields[2], fields[3]),
    ticket: toNumber(fields[4]),
    position: toNumber(fields[5]),
    isExternal: (flags & 1) === 1,
    wasDropped: (flags & 2) === 2,
  };
}

const KINDS = { 0: "taken", 1: "granted", 2: "ours" } as const;

/** `-` is for none. */
function toToken(field: string): number | undefined {
  return field === "-" ? undefined : toNumber(field);
}

/** The server's clock as a script reads it, in milliseconds. */
export function toMs(seconds: string, micros: string): number {
  return toNumber(seconds) * 1000 + toNumber(micros) / 1000;
}

/** The meaning of `message`; `undefined` for what is not for this version. */
export function toMessage(message: string): Message | undefined {
  const turn = TURN.exec(message);
  if (turn !== null) {
    return {
      type: "notified",
      owner: turn[5],
      leftMs: toLeftMs(turn[1]),
      serverTime: toMs(turn[2], turn[3]),
      fencingToken: toToken(turn[4]),
    };
  }
  const [, word, owner] = /^(end|look) (.+)$/s.exec(message) ?? [];
  if (word === "end") return { type: "force-released", owner };
  if (word === "look") return { type: "resync", owner };
  return undefined;
}

/** `turn <lease> <s> <µs> <token> <owner>`; a label in the owner may have spaces. */
const TURN = /^turn (\d+) (\d+) (\d+) (-|\d+) (.+)$/s;
