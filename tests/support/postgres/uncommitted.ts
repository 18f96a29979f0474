/** Makes two statements on PostgreSQL overlap in a fixed order. */
import type { OpenPostgres } from "./clients.ts";
import { until } from "../time/until.ts";

/**
 * Calls the SQL function `name` with `request` in a transaction, and then starts `overlap`. The
 * transaction commits once `overlap` waits for it, or has finished without waiting.
 *
 * @returns The result of `overlap`.
 */
export async function whileUncommitted<T>(
  db: OpenPostgres,
  [name, request]: [name: string, request: object],
  overlap: () => Promise<T>,
): Promise<T> {
  const { result } = await db.transaction(async (_, query) => {
    await query(`SELECT dreamer_lock.${name}('${JSON.stringify(request)}')`);
    let isFinished = false;
    const result = overlap();
    const finish = () => isFinished = true;
    result.then(finish, finish);
    const blocked = "SELECT FROM pg_locks WHERE NOT granted";
    await until(
      "the other statement is blocked or has finished",
      async () => isFinished || (await query(blocked)).length > 0,
    );
    return { result };
  });
  return await result;
}
