/**
 * Starts `memory()`, Redis and PostgreSQL on one clock that only the test moves, so that their
 * leases and tokens can be compared however busy the machine is.
 */
import { assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import { memory } from "@dreamer/utils/lock/memory";
import { PostgresBackend } from "../../../src/backends/postgres/backend.ts";
import { createAdapterOrThrow } from "../../../src/backends/postgres/clients/detect.ts";
import { SETUP_IF_OUTDATED } from "../../../src/backends/postgres/schema.ts";
import { tryAttachRedisAdapter } from "../../../src/backends/redis/clients/detect.ts";
import { direct, type Whole } from "../redis/direct.ts";
import { pgKind } from "../postgres/clients.ts";
import { startSmallPostgres } from "../postgres/server.ts";
import { startRedis } from "../redis/server.ts";

/** One store for locks. */
export interface Store {
  readonly name: string;
  /** The backend of each of two processes. */
  readonly seenBy: readonly Whole[];
  /**
   * Sets the server to the clock's time. On Redis, it fails if a key has no expiry, and `isFull`
   * makes the server run out of memory.
   */
  prepare?(isFull: boolean): Promise<unknown>;
  /** Removes PostgreSQL's unused rows. */
  sweep?(): Promise<unknown>;
  /** Fails if something is left, although nobody holds or wants a lock. */
  assertEmpty?(): Promise<void>;
}

/** The time of all stores. */
export const clock = { ms: Date.UTC(2030, 0, 1) };
/** The backends' commands. With `isResending`, each is sent twice, and the first reply is lost. */
export const wire = { isResending: false, sent: [] as (() => unknown)[] };

async function overWire<T>(send: () => Promise<T>): Promise<T> {
  wire.sent.push(send);
  if (wire.isResending) await send();
  return await send();
}

/**
 * A prefix that makes a script read the time from its last argument. An expiry in milliseconds is
 * stored as that many seconds, which the server's own clock never reaches.
 */
const ON_CLOCK = `local server, clock = redis, tonumber(table.remove(ARGV))
local function onClock(send) return function(command, ...)
  local key, value, unit, ms = ...
  if command == "TIME" then return {tostring(math.floor(clock / 1000)), tostring(clock % 1000 * 1000)}
  elseif command == "PTTL" then
    local left, time = send("PTTL", key), send("TIME")
    return left < 0 and left or math.floor(left / 1e3 + time[1] + time[2] / 1e6 + 0.5) - clock
  elseif command == "PEXPIRE" or command == "PEXPIREAT" then
    local at = value + (command == "PEXPIRE" and clock or 0)
    return send("EXPIREAT", key, at > clock and at or 0)
  elseif unit == "PX" then return send("SET", key, value, "EXAT", clock + ms, select(5, ...)) end
  return send(command, ...)
end end
local redis = setmetatable({call = onClock(server.call), pcall = onClock(server.pcall)}, {__index = server})
`;
const SET = `return redis.call("SET", KEYS[1], ARGV[1], "PX", ARGV[2], "NX")`;
const EXPIRE = `${ON_CLOCK}for _, key in ipairs(redis.call("KEYS", "*")) do
  assert(server.call("PTTL", key) ~= -1, key .. " has no expiry")
  if redis.call("PTTL", key) <= 0 then redis.call("DEL", key) end
end`;
/** The keys that may outlast their lock. */
const LASTING = /:(fence|result|value|seen|burst|queues)$/;

/** Starts the stores, with `memory()` first. */
export async function startStores(
  closing: AsyncDisposableStack,
): Promise<Store[]> {
  const now = () => clock.ms;
  const here = memory({ clock: { now, wall: now, setTimer: () => () => {} } });
  return [
    { name: "memory", seenBy: Array(2).fill(here) },
    await redisStore(closing),
    await postgresStore(closing),
  ];
}

async function redisStore(closing: AsyncDisposableStack): Promise<Store> {
  const server = closing.use(await startRedis());
  const client = new Redis(server.url);
  closing.use({ [Symbol.asyncDispose]: async () => void await client.quit() });
  const { evalSha: _, onReady: __, ...adapter } = tryAttachRedisAdapter(
    client,
  )!;
  const run: typeof adapter.eval = (lua, keys, args) =>
    overWire(() =>
      adapter.eval(ON_CLOCK + lua, keys, [...args, `${clock.ms}`])
    );
  const connect = () =>
    direct(server, {
      ...adapter,
      eval: run,
      evalAndWait: async (lua, keys, args) => [await run(lua, keys, args), 0],
      setIfAbsent: (key, owner, unit, amount) =>
        run(SET, [key], [owner, `${unit === "EX" ? amount * 1000 : amount}`]),
    });
  return {
    name: "Redis",
    seenBy: [connect(), connect()],
    prepare: (isFull) =>
      Promise.all([
        client.eval(EXPIRE, 0, clock.ms),
        client.config("SET", "maxmemory", isFull ? 1 : 0),
      ]),
    async assertEmpty() {
      const keys = await client.keys("*");
      assertEquals(keys.filter((key) => !LASTING.test(key)), []);
      await client.flushall();
    },
  };
}

async function postgresStore(closing: AsyncDisposableStack): Promise<Store> {
  const server = closing.use(await startSmallPostgres());
  const { client, query } = closing.use(await pgKind.open(server.url));
  await query(`${SETUP_IF_OUTDATED} CREATE SEQUENCE IF NOT EXISTS public.clock;
    CREATE OR REPLACE FUNCTION dreamer_lock.ms() RETURNS float8 LANGUAGE sql
    AS $$ SELECT pg_sequence_last_value('public.clock')::float8 $$`);
  const adapter = createAdapterOrThrow(client);
  const call: typeof adapter.call = (...args) =>
    overWire(() => adapter.call(...args));
  const connect = () =>
    new PostgresBackend({ ...adapter, call }) as unknown as Whole;
  const prepare = () => query(`SELECT setval('clock', ${clock.ms})`);
  const sweep = () => query(`SELECT dreamer_lock.sweep('{"idleMs": 0}')`);
  return {
    name: "PostgreSQL",
    seenBy: [connect(), connect()],
    prepare,
    sweep,
    async assertEmpty() {
      await prepare().then(sweep);
      for (const table of ["locks", "queue", "withdrawn"]) {
        assertEquals(await query(`TABLE dreamer_lock.${table}`), []);
      }
    },
  };
}
