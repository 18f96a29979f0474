/** The work of a holder as a transaction that is bound to its lock. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Pool, PoolClient } from "pg";

import { type DistributedLock, LockLostError } from "../../../mod.ts";
import { guard } from "../../../src/postgres.ts";

/** The server ended the connection, or the network did. */
const LOST =
  /terminat|closed|connection|ECONN|EPIPE|starting up|shutting down/i;
/** The transaction has to be run again. */
const UNDONE = "40001";
const LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/**
 * Runs it for `workMs`, whether the lease ends meanwhile or not.
 *
 * @param now The time of the register.
 * @returns Times at which it was open; none if it was not committed.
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
      LOST.test(message);
    if (!isExpected) throw error;
    return [];
  }
}

/** An error may come with the end of the login, before a promise has resolved. */
function connectTo(pool: Pool): Promise<PoolClient> {
  return new Promise((resolve, reject) =>
    pool.connect((error: unknown, client?: PoolClient) =>
      client ? resolve(client.on("error", () => {})) : reject(error)
    )
  );
}
