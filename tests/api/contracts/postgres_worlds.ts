/** Sets up PostgreSQL for the contracts. */
import { type LockEvent, releaseAll } from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import type {
  OpenPostgres,
  PostgresKind,
} from "../../support/postgres/clients.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { freePort } from "../../support/network/ports.ts";
import { sleep } from "../../support/time/sleep.ts";
import { stall } from "../../support/time/stall.ts";
import { until } from "../../support/time/until.ts";
import type { World as EventWorld } from "./event.ts";
import type { World as LockWorld } from "./lock.ts";
import type { WaitWorld } from "./wait.ts";

/**
 * Returns the FROM and WHERE clauses for the locks that are still in use at `time`. Fencing tokens
 * and results don't count, unless they are stored for more than a day.
 */
const leftAt = (
  time: string,
) => `FROM dreamer_lock.locks l, dreamer_lock.ms() t WHERE (waiting > 0
  OR dreamer_lock.live(holders, ${time}) <> '{}' OR value_until > ${time}
  OR greatest(token_until, result_until) > t + 86400000)`;

async function countOf({ query }: OpenPostgres, sql: string): Promise<number> {
  const [{ n }] = await query(`SELECT count(*)::int AS n ${sql}`);
  return Number(n);
}

/** Sets up one client. `admin` checks what the tests leave behind. */
export function onPostgres(
  { client }: OpenPostgres,
  admin: OpenPostgres,
): LockWorld & AsyncDisposable {
  const on = postgres(client);
  return {
    on,
    pass: sleep,
    async keysLeft() {
      // Abandoned attempts are released in the background. The time stays fixed, so that a lease
      // that expires meanwhile is not mistaken for one that was released.
      const [{ now }] = await admin.query("SELECT dreamer_lock.ms() AS now");
      await until(
        "no key is left behind",
        async () => await countOf(admin, leftAt(`${now}`)) === 0,
      );
      return 0;
    },
    async [Symbol.asyncDispose]() {
      await releaseAll(on, { force: true });
    },
  };
}

/** Sets up two clients, which stand in for two processes. */
export function twoOnPostgres(
  here: OpenPostgres,
  there: OpenPostgres,
  admin: OpenPostgres,
): WaitWorld & AsyncDisposable {
  const events: LockEvent[] = [];
  const onEvent = (event: LockEvent) => events.push(event);
  const all = [
    postgres(here.client),
    postgres(there.client),
    postgres(here.client, { onEvent }),
  ];
  return {
    here: { on: all[0] },
    there: { on: all[1] },
    observed: { on: all[2], events },
    pass: sleep,
    stall,
    served: (waiting) => waiting,
    untilQueued: (key, size) =>
      until(`${size} in the queue`, async () => {
        const sql = `FROM dreamer_lock.queue WHERE id = '${key}'`;
        return await countOf(admin, sql) === size;
      }),
    keysLeft: (key) => countOf(admin, `${leftAt("t")} AND id = '${key}'`),
    async [Symbol.asyncDispose]() {
      await Promise.all(all.map((on) => releaseAll(on, { force: true })));
    },
  };
}

/** Opens one client whose connections can be cut. */
export async function cutFromPostgres(
  { open }: PostgresKind,
  port: number,
  onEvent: (event: LockEvent) => void,
): Promise<EventWorld> {
  const proxyPort = await freePort();
  let proxy = await startProxy(port, proxyPort);
  const { client, close } = await open(
    `postgres://lock@127.0.0.1:${proxyPort}/lock`,
  );
  const on = postgres(client, { onEvent });
  const isReachable = () =>
    on.inquire({ key: "k", owner: "o" }).then(() => true, () => false);
  return {
    on,
    pass: sleep,
    async fail(isDown: boolean) {
      // Stop listening altogether, because postgres.js waits forever if a server accepts its
      // connection and then closes it.
      if (isDown) await proxy.stop();
      else proxy = await startProxy(port, proxyPort);
      const what = isDown ? "cut" : "connected again";
      await until(what, async () => await isReachable() !== isDown);
    },
    async [Symbol.asyncDispose]() {
      await close();
      await proxy.stop();
    },
  };
}
