/** Connects to a PostgreSQL database. */
import type { LockEvent } from "@dreamer/utils/lock";
import { type PgPool, postgres } from "@dreamer/utils/lock/postgres";

import type { Servers } from "./connected.ts";
import { EXIT, Failure, failUsage } from "../failure.ts";
import type { PostgresAddress } from "./addresses.ts";
import { withTls } from "./postgres_tls.ts";
import process from "../process.ts";
import { redact } from "../terminal/text.ts";
import { reasonOf } from "./unavailable.ts";
import { userName } from "./user_name.ts";

/** How long to wait for a connection. */
const CONNECT_MS = 5_000;
/** So that a statement without an answer does not hold up the next one. */
const MOST_CONNECTIONS = 2;
/**
 * After how long without an answer a connection is replaced. No sooner, or no renewal of a
 * slow server would count; and no later than `whenReady()` waits for a first failure.
 */
const REPLY_MS = 10_000;

/** The SQLSTATEs that mean a mistake in the URL if they refuse a login. */
const URL_ERRORS: Record<string, string> = {
  "22023": "the server rejects the value of a parameter, such as a role",
  "28000": "the server does not admit this user, or needs ?sslmode=require",
  "42704": "the server does not know a parameter in the URL",
};

/** What this program uses of a `Pool` of `pg`. */
interface Pool extends PgPool {
  readonly waitingCount: number;
  connect(): Promise<{ release(): void }>;
  on(event: string, listener: (client: Pick<Pool, "on">) => void): unknown;
}

/** @param cacert The file with the certificates to trust, if not those of the system. */
export async function connectToPostgres(
  address: PostgresAddress,
  cacert: string | undefined,
  onEvent: ((event: LockEvent) => void) | undefined,
): Promise<Servers> {
  // Such as that a later version of the client won't read ~/.pgpass.
  process.noDeprecation = true;
  const { default: { defaults, Pool } } = await import("pg");
  // As for psql. The client takes that of $USER, which cron does not set.
  defaults.user ||= userName();
  const pool: Pool = new Pool({
    connectionString: withTls(address, cacert),
    connectionTimeoutMillis: CONNECT_MS,
    fallback_application_name: "lock-cli",
    keepAlive: true,
    max: MOST_CONNECTIONS,
    min: 1,
    query_timeout: REPLY_MS,
  });
  // The next statement opens another connection.
  pool.on("error", () => {});
  // The pool does not listen to a connection that it has handed out.
  pool.on("connect", (client) => client.on("error", () => {}));
  try {
    (await pool.connect()).release();
  } catch (error) {
    failUnlessReplied(error, address);
  }
  return {
    on: postgres(pool, { onEvent }),
    names: [address.name],
    // Only this program uses the pool, so it is full only if the server is slow.
    connectionError: () =>
      pool.waitingCount > 0 ? new Error("timeout") : undefined,
  };
}

/**
 * Reports a first connection that failed. If the server refused the login, the first request
 * will meet the same error: the library then explains it, or waits if it is transient.
 */
function failUnlessReplied(error: unknown, { name }: PostgresAddress): void {
  const { syscall, path, code, severity } = Object(error);
  if (syscall === "open") {
    failUsage(`cannot read ${redact(`${path}`)}, which a TLS setting names`);
  }
  const mistake = URL_ERRORS[code];
  if (severity !== undefined && mistake === undefined) return;
  const reason = mistake ? `${mistake} (${code})` : reasonOf(error);
  throw new Failure(EXIT.unavailable, `cannot connect to ${name}: ${reason}`);
}
