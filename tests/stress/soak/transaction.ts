/** Runs a holder's work in a transaction that its lock guards. */
import type { Pool, PoolClient } from "pg";

import { type DistributedLock, LockLostError } from "../../../mod.ts";
import { guard } from "../../../src/addons/postgres/mod.ts";
import { sleep } from "../../support/time/sleep.ts";

/** Matches the errors of a connection that the server or the network has closed. */
const LOST =
  /terminat|closed|connection|ECONN|EPIPE|starting up|shutting down/i;
/** The pool's error if it has no client in time. A fault can last longer than its timeout. */
const NO_CLIENT = "timeout exceeded when trying to connect";
/** The SQLSTATE of a serialization failure, which rolls the transaction back. */
const UNDONE = "40001";
const LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/**
 * Keeps a guarded transaction open for `workMs`, even if the lease ends in the meantime.
 *
 * @param now Returns the time on the register's clock.
 *
 * @returns When the guarded work started and finished, or an empty array if the commit wasn't
 * confirmed.
 */
export async function transact(
  pool: Pool,
  lock: DistributedLock,
  workMs: number,
  now: () => number,
): Promise<number[]> {
  const level = LEVELS[Math.floor(workMs) % LEVELS.length];
  let client;
  try {
    client = await connectTo(pool);
    await client.query(`BEGIN ISOLATION LEVEL ${level}`);
    await guard(client, lock);
    const times = [now()];
    await sleep(workMs);
    times.push(now());
    const { command } = await client.query("COMMIT");
    if (command !== "COMMIT") throw new Error(`COMMIT gave ${command}`);
    client.release();
    return times;
  } catch (error) {
    client?.release(true);
    const { code, message } = error as Error & { code?: string };
    const isExpected = error instanceof LockLostError || code === UNDONE ||
      LOST.test(message) || (client === undefined && message === NO_CLIENT);
    if (!isExpected) throw error;
    return [];
  }
}

/**
 * Checks out a client. It uses the callback form, because the client can emit an error right after
 * its login, before a promise would let us add a listener.
 */
function connectTo(pool: Pool): Promise<PoolClient> {
  return new Promise((resolve, reject) =>
    pool.connect((error: unknown, client?: PoolClient) =>
      client ? resolve(client.on("error", () => {})) : reject(error)
    )
  );
}
