/** Turns the errors of Redis and its clients into `LockBackendError`s. */

import { disconnection } from "../../../core/backend/timeout.ts";
import { isWrongType } from "../../../core/common/checks.ts";
import {
  asCut,
  asLasting,
  asTransient,
  LockBackendError,
} from "../../../core/common/errors.ts";
import type { RedisAdapter } from "../clients/adapter.ts";
import { NOT_LOCAL } from "../clients/masters.ts";
import { derivedKey } from "./keys.ts";

/** The message of the ioredis Cluster when it gives up on redirections. */
const REDIRECTED = /Too many Cluster redirections\. Last error: \w*Error: /;

/**
 * What Redis before version 7, KeyDB and Dragonfly put before the error of a command in a
 * script. The first part is missing if the script returned the error.
 */
const IN_SCRIPT =
  /^(?:ERR Error running script \(call to \w+\): )?(?:@\w+: ?\d+: )+-?/;

/** With `cluster-allow-reads-when-down`, a script starts, and its first write fails so. */
const DOWN_IN_SCRIPT =
  /^(?:ERR )?(?:Lua script|Script|Can not) .* while the cluster is down/;

/** The answer to a connection beyond `maxclients`, which clients take for that of a command. */
const NO_ROOM = /^\w*(?: \[\w+\])?: ERR max number of clients/;

/**
 * What twemproxy answers in the place of a server that it has lost, which may have executed
 * the command: the text of a system error.
 */
const OF_PROXY =
  /^ERR (?:(?:Connection|Operation) (?:timed out|refused|reset by peer)|Broken pipe|No route to host|Network is unreachable|unknown)$/;

/**
 * The class, code or text of an error for a connection that broke under a command. Pools,
 * Clusters and GLIDE do not show that otherwise, and ioredis may have reconnected by then.
 */
const CUT =
  /SocketClosedUnexpectedly|ECONNRESET|EPIPE|lost and command aborted|aborted due to connection close|Will attempt to reconnect/;

/** What is wrong if the text of an error hides it, or is that of another one. */
const HIDDEN: readonly [text: RegExp, what: string][] = [
  [
    /subscriber mode|SUBSCRIBE .* allowed in this context/,
    "the client is subscribed to channels, and can't lock; use another one",
  ],
  [NO_ROOM, "the server has no connection left"],
  // Hosted services.
  [/requests? limit exceeded/, "the server's limit of requests is exceeded"],
  [
    /^(?:SyntaxError|UpstashJSONParseError)|did not return a result/,
    "the answer is not that of Redis over HTTP: the URL is wrong, or a proxy failed",
  ],
  // `fetch()` throws other errors of this class.
  [
    /^TypeError: .*(?:is not a function|Cannot read propert|is not an object)/,
    "the client or function that was passed threw a TypeError: see the cause",
  ],
];

/** The first word of the server's error reply, such as `READONLY`, if `cause` is one. */
function replyOf(cause: unknown): string | undefined {
  if (!(cause instanceof Error) || "errno" in cause) return undefined;
  // An error of the client itself, such as "JSON Parse error".
  if (cause instanceof SyntaxError || cause instanceof TypeError) {
    return undefined;
  }
  if (OF_PROXY.test(cause.message)) return undefined;
  const text = cause.message.replace(REDIRECTED, "");
  const ofCommand = text.replace(IN_SCRIPT, "");
  if (DOWN_IN_SCRIPT.test(ofCommand)) return "CLUSTERDOWN";
  if (ofCommand.startsWith(`ERR ${NOT_LOCAL}`)) return "READONLY";
  const [, word] = /^([A-Z]{2,}[A-Z0-9]*) /.exec(ofCommand) ?? [];
  // In scripts, some errors have no such word.
  return word ?? (ofCommand === text ? undefined : "ERR");
}

/**
 * The `LockBackendError` for a failure of the client or server. It does not repeat the
 * text of `cause`, which may contain secrets.
 *
 * @param redis The port that was used.
 * @throws {TypeError} `cause`, if the caller passed something else than a client.
 */
export function failure(
  action: string,
  key: string,
  cause: unknown,
  redis: RedisAdapter,
): LockBackendError {
  if (isWrongType(cause)) throw cause;
  const reply = replyOf(cause);
  // Clients that follow redirections have errors of their own for them.
  const wasRedirected = REDIRECTED.test(String(cause));
  const isMisled = reply === "MOVED" && !redis.isCluster && !wasRedirected;
  if (isMisled) {
    const what = "the server is one node of a Cluster (MOVED); " +
      "use the Cluster client of your library";
    const message = `Cannot ${action} "${key}": ${what}`;
    return asLasting(new LockBackendError(key, message, cause, reply));
  }
  const { name, constructor, code } = Object(cause) as
    & Partial<Error>
    & { code?: string };
  const text = String(cause);
  const hidden = HIDDEN.find(([pattern]) => pattern.test(text));
  const what = hidden !== undefined
    ? hidden[1]
    : reply === "MOVED" && wasRedirected
    ? "the node of the Cluster that has it can't be reached, or its slot is being moved (MOVED)"
    : reply === "WRONGTYPE"
    ? `the server answered WRONGTYPE; ${heldData(action, key, redis)}`
    : reply === "OOM"
    ? "Redis is out of memory (OOM)"
    : reply !== undefined
    ? `the server answered ${reply}${missingRight(key, cause, redis)}`
    : name === "UpstashError"
    ? "the service answered with an error: see the cause"
    : name === "UnexpectedReply"
    ? "the client's answer is not that of a script; it changes answers, or " +
      heldData(action, key, redis)
    : whyNoReply(cause, redis);
  const message = `Cannot ${action} "${key}": ${what}`;
  const error = new LockBackendError(key, message, cause, reply);
  // Bun's client takes it for a refused login, and stays closed.
  if (NO_ROOM.test(text) && !text.includes("AUTHENTICATION_FAILED")) {
    return asTransient(error);
  }
  if (name === "UnexpectedReply" || cause instanceof RangeError) {
    return asLasting(error);
  }
  const isCut = reply === undefined &&
    CUT.test(`${constructor?.name} ${code} ${text}`);
  return isCut ? asCut(error) : error;
}

/** In the errors of a connection that is missing, broken or unresponsive. */
const OF_NETWORK =
  /timed? ?out|conn|\bE(?:HOST|NET|NOTFOUND|NOENT|AI_|PIPE)|socket|stream|fetch|network|max ?retries|offline|closed|abort|no answer|slots|terminated/i;

/** Explains an error that is no reply of the server. */
function whyNoReply(cause: unknown, redis: RedisAdapter): string {
  const { name, constructor } = Object(cause) as Partial<Error>;
  // The errors of node-redis have classes, but no `name`.
  const kind = codeIn(cause) ?? (name === "Error" ? constructor?.name : name);
  const hint = typeof kind === "string" && kind !== "Error" ? ` (${kind})` : "";
  if (redis.isClosed?.()) {
    const advice = kind === "ERR_REDIS_CONNECTION_CLOSED"
      ? "; Bun's client also closes after maxRetries failed reconnects, so raise that option"
      : "";
    return `the client is closed${hint}${advice}`;
  }
  const state = disconnection(redis);
  return state !== "" || OF_NETWORK.test(`${kind} ${String(cause)}`)
    ? `no answer from the server${hint}${state}`
    : `the client has failed${hint}: see the cause of this error`;
}

/** The code of an error, or of what caused it: `fetch()` hides it in there. */
function codeIn(error: unknown, depth = 4): string | undefined {
  const { code, cause } = Object(error) as { code?: unknown; cause?: unknown };
  if (typeof code === "string") return code;
  return cause === undefined || depth === 0
    ? undefined
    : codeIn(cause, depth - 1);
}

/** The keys of a lock that other programs must not use. */
function heldData(action: string, key: string, redis: RedisAdapter): string {
  return `"${key}" or one of "${derivedKey(redis, key, "*")}" ` +
    "holds other data than a lock" +
    // A list asks for many locks at once, and names the first of them.
    (action === "inspect" ? ", or a key of a lock that is listed with it" : "");
}

/** What the server or its user lacks, if that is the reason. */
function missingRight(
  key: string,
  cause: unknown,
  redis: RedisAdapter,
): string {
  const text = String(cause);
  if (/no permissions to access database/i.test(text)) {
    return "; its user may not use this database";
  }
  if (/no permissions to access|can't access at least one/i.test(text)) {
    const { keyPrefix = "" } = redis;
    const [own, others] = [key, derivedKey(redis, key, "*")]
      .map((name) => `"${keyPrefix}${name}"`);
    return `; its user needs the right to ${own} and ${others}`;
  }
  const [, command] = /no permissions to run the '([^']+)'/.exec(text) ?? [];
  if (command !== undefined) return `; its user may not run ${command}`;
  return /can't run this command/.test(text)
    ? "; its user may not run a command of the script"
    : unknownCommand(cause);
}

/** The command that the server does not know, if that is the reason. */
export function unknownCommand(cause: unknown): string {
  const [, command] = /unknown command ['`](\w+)/.exec(String(cause)) ?? [];
  return command === undefined
    ? ""
    : `; it does not know ${command.toUpperCase()}: is it a sentinel?`;
}

/** A handler for `catch()` that throws that error. */
export function failing(
  action: string,
  key: string,
  redis: RedisAdapter,
): (cause: unknown) => never {
  return (cause) => {
    throw failure(action, key, cause, redis);
  };
}

/** Whether a script was refused one of its commands. What it did before stays done. */
export function stoppedHalfway({ cause }: LockBackendError): boolean {
  return /can't run this command|ACL failure in script/.test(String(cause));
}

/** Whether an error for several keys may not occur for each of them alone. */
export function isAboutSome({ reply }: LockBackendError): boolean {
  return reply === "NOPERM" || reply === "CROSSSLOT" || reply === "ERR";
}

/**
 * Whether the slot of the key may be on its way to another master. ioredis reports the last
 * error on its way between the two.
 */
export function isMoving({ reply }: LockBackendError): boolean {
  return reply === "TRYAGAIN" || reply === "MOVED" || reply === "ASK";
}

/** Whether the server refuses several keys in one command because of their slots. */
export function isAboutSlots({ reply, cause }: LockBackendError): boolean {
  return reply === "CROSSSLOT" ||
    reply === "ERR" && /slot/i.test(String(cause));
}

/**
 * Whether the command may have been executed in spite of the error: there was no reply,
 * or the reply may be about a repeated command.
 */
export function mayBeDone(
  redis: RedisAdapter,
  { reply, cause }: LockBackendError,
  epoch: unknown,
): boolean {
  return reply === undefined || epoch !== redis.resends?.() ||
    REDIRECTED.test(String(cause));
}
