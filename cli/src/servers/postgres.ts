/** Connects to a PostgreSQL database. */
import type { LockEvent } from "@dreamer/utils/lock";
import { type PgPool, postgres } from "@dreamer/utils/lock/postgres";

import type { Servers } from "./connected.ts";
import { EXIT, Failure, misused } from "../failure.ts";
import type { PostgresPlace } from "./places.ts";
import { withTls } from "./postgres_tls.ts";
import process from "../process.ts";
import { redact } from "../terminal/text.ts";
import { barredAtLogin, reasonOf } from "./unavailable.ts";
import { userName } from "./user_name.ts";

/** How long to wait for a connection. */
const CONNECT_MS = 5_000;
/** How long to wait for the last answers before the program ends. */
const SETTLE_MS = 1_000;
const SETTLE_STEP_MS = 5;
/** So that a statement without an answer does not hold up the next one. */
const MOST_CONNECTIONS = 2;
/**
 * After how long without an answer a connection is replaced. No sooner, or no renewal of a
 * slow server would count; and no later than `whenReady()` waits for a first failure.
 */
const ANSWER_MS = 10_000;

/** The SQLSTATE for a missing right. */
const MAY_NOT = "42501";

/** The SQLSTATEs of a server that may let us in soon. A call that may wait tries again. */
const LATER = ["53300", "55000", "57P03"];
/** What PgBouncer says then. It has one SQLSTATE for all. */
const POOLER_LATER =
  /no more connections|connections exceeded|is disabled|does not allow connections/;

/** What this program uses of a `Pool` of `pg`. */
interface Pool extends PgPool {
  readonly idleCount: number;
  connect(): Promise<{ release(): void }>;
  on(event: "connect", listener: (client: Failing) => void): unknown;
  on(event: "error", listener: () => void): unknown;
}

/** One of its connections. */
interface Failing {
  on(event: "error", listener: () => void): unknown;
}

/** @param cacert The file with the certificates to trust, if not those of the system. */
export async function connectToPostgres(
  place: PostgresPlace,
  cacert: string | undefined,
  onEvent: ((event: LockEvent) => void) | undefined,
): Promise<Servers> {
  // Such as that a later version of the client won't read ~/.pgpass.
  process.noDeprecation = true;
  const { default: { defaults, Pool } } = await import("pg");
  // As for psql. The client takes that of $USER, which cron does not set.
  defaults.user ||= userName();
  const pool: Pool = new Pool({
    connectionString: withTls(place, cacert),
    connectionTimeoutMillis: CONNECT_MS,
    fallback_application_name: "lock-cli",
    keepAlive: true,
    max: MOST_CONNECTIONS,
    min: 1,
    query_timeout: ANSWER_MS,
  });
  // The next statement opens another connection.
  pool.on("error", () => {});
  // The pool does not listen to a connection that it has handed out.
  pool.on("connect", (client) => client.on("error", () => {}));
  try {
    (await pool.connect()).release();
  } catch (error) {
    const { syscall, path, code } = error as Record<string, unknown>;
    if (syscall === "open") {
      misused(
        `cannot read ${redact(`${path}`)}, which the settings for TLS name`,
      );
    }
    const barred = barredAtLogin(error) ??
      "this user may not connect to the database";
    const reason = code === MAY_NOT ? `${barred} (${code})` : reasonOf(error);
    const isForNow = LATER.includes(`${code}`) ||
      code === "08P01" && POOLER_LATER.test(`${error}`);
    if (!isForNow) {
      throw new Failure(
        EXIT.unavailable,
        `cannot reach the server at ${place.name}: ${reason}`,
      );
    }
  }
  return {
    on: postgres(pool, { onEvent }),
    names: [place.name],
    async settle() {
      const until = performance.now() + SETTLE_MS;
      // A grant under way can only be released after its answer.
      for (let idle = 0; idle < 3 && performance.now() < until;) {
        await new Promise((done) => setTimeout(done, SETTLE_STEP_MS));
        idle = pool.idleCount === pool.totalCount ? idle + 1 : 0;
      }
    },
  };
}
