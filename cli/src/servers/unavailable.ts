/** Explains why a server can't be used. */
import type { LockBackendError } from "@dreamer/utils/lock";

import { EXIT, Failure } from "../failure.ts";
import type { Servers } from "./connected.ts";
import { plain } from "../terminal/text.ts";

/** The first word of a server's error reply. */
export function wordOf(error: unknown): string | undefined {
  const { message = "" } = error as Partial<Error>;
  return /^([A-Z]{4,}) /.exec(message)?.[1];
}

const INCOMPLETE =
  "a part of the schema dreamer_lock was dropped: run the library's SETUP";

const REASONS: Record<string, string> = {
  ECONNREFUSED: "connection refused",
  ENOENT: "there is no such socket",
  ENOTFOUND: "there is no such host",
  EAI_AGAIN: "the host's name can't be looked up",
  ETIMEDOUT: "no answer",
  ECONNRESET: "the connection was closed",
  EPIPE: "the connection was closed",
  EACCES: "not permitted",
  EHOSTUNREACH: "no route to it",
  ENETUNREACH: "no route to it",
  NOAUTH: "it wants a password",
  WRONGPASS: "it refuses this user and password",
  NOPERM: "this user may not do that",
  LOADING: "it is still loading its data",
  MASTERDOWN: "it is a replica, and has lost its primary",
  MOVED: "it is a node of a Cluster, which this program doesn't speak with",
  CLUSTERDOWN: "its Cluster is down",
  READONLY: "it is a replica, where nothing can be locked",
  NOREPLICAS: "it has too few replicas to take writes",
  BUSY: "somebody's script keeps it busy",
  OOM: "it is out of memory",
  WRONGTYPE: "a key holds other data than a lock",
  MISCONF: "it can't write to its disk, and takes no writes",
  // The SQLSTATEs of PostgreSQL.
  "22023":
    "it refuses the value of a parameter, such as a role that it does not know",
  "22P05": "the encoding of its database lacks a character of the key or label",
  "25006": "it is a replica, or this user may only read",
  "28000": "it does not let this user in, or not without ?sslmode=require",
  "28P01": "it refuses this user and password",
  "3D000": "it has no such database",
  "42501":
    "this user may not use the schema dreamer_lock: run this once as a " +
    "user who may create it, then GRANT USAGE ON SCHEMA dreamer_lock",
  "42P01": INCOMPLETE,
  "42883": INCOMPLETE,
  "42704": "it does not know a parameter or another name",
  "53300": "it has no connection left",
  "55000": "its database takes no connections for now",
  "57P01": "it is stopping, or somebody has ended the session",
  "57P02": "it has crashed",
  "57P03": "it is starting or stopping",
};

/** PgBouncer has one SQLSTATE for all that it refuses, so its message has to tell. */
const POOLER = "08P01";
const OF_POOLERS: readonly (readonly [RegExp, string])[] = [
  [/^no such database/, REASONS["3D000"]],
  [/^no such user|^\S+ authentication failed/, REASONS["28P01"]],
  [/^no more connections|^client connections exceeded/, REASONS["53300"]],
  [/^database (".*" is disabled|does not allow)/, REASONS["55000"]],
  [
    /^unsupported startup/,
    "it is a pooler that refuses a parameter of the URL",
  ],
  [/^SSL required|^login rejected/, REASONS["28000"]],
  [
    /^server (login has been failing|conn crashed)|^pgbouncer cannot connect/,
    "it is a pooler that can't reach its server, or is refused by it",
  ],
  [
    /^query_wait_timeout/,
    "it is a pooler that has no free connection to its server",
  ],
];

function reasonOfPooler(error: unknown): string | undefined {
  const { code, message } = Object(error) as Record<string, unknown>;
  if (code !== POOLER) return undefined;
  const [, reason] = OF_POOLERS.find(([said]) => said.test(`${message}`)) ?? [];
  return reason ?? "it, or its pooler, has ended the connection";
}

/** The error for a server that can't be used. */
export function unavailable(
  servers: Servers,
  error?: LockBackendError,
): Failure {
  const [, data] =
    /(?:; |, or )(".*" or one of .* holds other data than a lock.*)$/s
      .exec(error?.message ?? "") ?? [];
  if (data !== undefined) return new Failure(EXIT.unavailable, plain(data));
  const { names } = servers;
  const away = names.length === 1 ? servers.connectionError?.(0) : undefined;
  const why = reasonBehind(error, away);
  return new Failure(
    EXIT.unavailable,
    reasonsOfEach(servers, error?.cause) ??
      `the server at ${names.join(", ")} can't be asked: ${why}`,
  );
}

/** A command that waits for a connection only times out. The error of that says more. */
function reasonBehind(error: unknown, connectionError: unknown): string {
  const reason = error === undefined ? "no answer" : reasonOf(error);
  return reason === "no answer" && connectionError !== undefined
    ? reasonOf(connectionError)
    : reason;
}

/** The servers of a quorum that failed, if `cause` has their errors. */
function reasonsOfEach(
  { names, connectionError }: Servers,
  cause: unknown,
): string | undefined {
  if (names.length === 1 || !(cause instanceof AggregateError)) {
    return undefined;
  }
  // As in "servers 1 and 3 of 3 failed".
  const numbers = cause.message.match(/\d+/g)?.slice(0, -1) ?? [];
  if (numbers.length !== cause.errors.length) return undefined;
  const reasons = numbers.map((number, i) => {
    const index = Number(number) - 1;
    const why = reasonBehind(cause.errors[i], connectionError?.(index));
    return `${names[index]}: ${why}`;
  });
  return `too few of the servers can be asked: ${reasons.join("; ")}`;
}

/** The right that is missing, as the library's message or that of the server names it. */
function missingRight(message: string): string | undefined {
  const [, commands, unknown, lack] =
    /^Cannot .*(?:: the server refuses (.*)|; it (does not .*)|; its (user .*))$/s
      .exec(message) ?? [];
  if (commands !== undefined) return `it refuses ${plain(commands)}`;
  if (unknown !== undefined) return `it ${plain(unknown)}`;
  if (/^NOPERM No permissions to access database/.test(message)) {
    return "this user may not use this database";
  }
  const [, command] = /^NOPERM .* run the '([\w|]+)'/.exec(message) ?? [];
  const what = lack ?? (command && `user may not run ${command}`);
  return what && `this ${plain(what)}`;
}

/** What PostgreSQL has forbidden at a login. Otherwise the same code is about the schema. */
export function barredAtLogin(error: unknown): string | undefined {
  // By places in the server's source: its message may be in any language.
  const { code, file, routine } = Object(error) as Record<string, unknown>;
  if (code !== "42501") return undefined;
  if (file === "guc.c") {
    return "this user may not set a role or parameter of the connection's options";
  }
  return routine === "CheckMyDatabase"
    ? "this user may not connect to the database"
    : undefined;
}

/** The reason in our own words, as the client's message may contain a password. */
export function reasonOf(error: unknown): string {
  const { code, key, cause, message: whole = "" } = error as {
    code?: unknown;
    key?: string;
    message?: string;
    cause?: unknown;
  };
  const byPooler = reasonOfPooler(cause ?? error);
  if (byPooler !== undefined) return `${byPooler} (${POOLER})`;
  // The name of a key may have any of the words below.
  const message = whole.replaceAll(`"${key}"`, "the key");
  const reply = wordOf(error) ?? (error as Partial<LockBackendError>).reply;
  // So may a name in a reply of the server, or that of a host or a socket.
  const isKnown = reply !== undefined || `${code}` in REASONS ||
    /^\d[\dA-Z]{4}$/.test(`${code}`);
  if (code === "ERR_TLS_CERT_ALTNAME_INVALID") {
    return "its certificate is for another host name";
  }
  if (!isKnown && /certificate.?required/i.test(`${code} ${message}`)) {
    return "it wants a certificate of its clients, and this program sends none";
  }
  if (
    !isKnown &&
    /certificate|CERT_|_CERT|self.signed|issuer/i.test(`${code} ${message}`)
  ) {
    return "its certificate is not trusted (see --cacert)";
  }
  const word = reply ??
    (typeof code === "string" && code !== "LOCK_BACKEND"
      ? code
      // In Deno, the name of the error is only in its text.
      : /\b(E[A-Z]{4,})\b/.exec(message)?.[1]);
  if (word !== undefined) {
    const reason = missingRight(whole) ?? barredAtLogin(cause ?? error) ??
      REASONS[word];
    if (reason !== undefined) return `${reason} (${word})`;
    return word === "ERR" ? reasonOfErr(String(cause)) : word;
  }
  if (/client password must be/.test(message)) return "it wants a password";
  if (/not support SSL/.test(message)) {
    return "it has no TLS; without it, use ?sslmode=disable";
  }
  if (/invalid username-password|invalid password/i.test(message)) {
    return "it refuses this user and password";
  }
  if (code === "LOCK_BACKEND" && /terminated unexpectedly/.test(`${cause}`)) {
    return REASONS.ECONNRESET;
  }
  // Only this program uses its pool, so that is full only if the server is slow.
  if (/timed? ?out|no answer|no free connection/i.test(message)) {
    return "no answer";
  }
  if (/db index|invalid db|^ERR .*\bselect\b/i.test(message)) {
    return "it has no such database";
  }
  if (message.startsWith("ERR ")) return reasonOfErr(message);
  const inner = cause ?? (error as Partial<AggregateError>).errors?.[0];
  return inner === undefined ? "the connection was closed" : reasonOf(inner);
}

/** The same for `ERR`, the reply of Redis for all that has no word of its own. */
function reasonOfErr(text: string): string {
  if (/max number of clients/.test(text)) return REASONS["53300"];
  if (/requests? limit exceeded/.test(text)) {
    return "its limit of requests is exceeded";
  }
  const [, command] = /unknown command ['`](\w+)/.exec(text) ?? [];
  return command === undefined
    ? "it answers with an error (ERR)"
    : `it does not know ${command.toUpperCase()}`;
}
