/** The adapter for `@db/redis`, the Deno community's client: single servers, pools and clusters. */

import type { RedisAdapter } from "./adapter.ts";
import { command, type CommandFunction, scan } from "./command.ts";
import { keyAt, type Master, mastersOf } from "./masters.ts";
import { slotOf, tagFor } from "./slots.ts";

/** The members of an `@db/redis` client that the library uses. */
export interface DenoRedisClient {
  /** Sends one command. */
  sendCommand(
    command: string,
    args?: (string | number | Uint8Array)[],
  ): Promise<unknown>;
  /** Never called. It distinguishes this client from others. */
  tx(): unknown;
}

/** Members that throw in a pool and a cluster. */
interface Connection {
  readonly isClosed: boolean;
  readonly isConnected: boolean;
  connect(): Promise<void>;
  addEventListener(
    type: "connect" | "ready" | "close",
    listener: () => void,
  ): void;
}

/**
 * Creates the adapter for an `@db/redis` client, which resends commands that got no reply. Its
 * waiters poll, because subscribing would block its only connection and it has no public way to
 * open another.
 */
export function denoRedis(client: DenoRedisClient): RedisAdapter {
  const send: CommandFunction = ([name, ...args]) =>
    client.sendCommand(name, args).catch(rethrow);
  try {
    void (client as DenoRedisClient & Connection).isClosed;
  } catch (error) {
    // Pools and clusters hide their connections. Only a cluster's error says "not implemented".
    return /not implemented/i.test(String(error))
      ? cluster(send)
      : inFull(send);
  }
  return single(client as DenoRedisClient & Connection, send);
}

/**
 * Sends scripts in full. After a reconnect, the client repeats a command until its reply
 * is not an error. So the `NOSCRIPT` of a restarted server would block it for half a
 * minute.
 */
function inFull(send: CommandFunction): RedisAdapter {
  const adapter = command(send);
  delete adapter.evalSha;
  return adapter;
}

/**
 * Removes the `-` at the start of its errors, which are raw: `-NOSCRIPT No matching …`.
 */
function rethrow(error: unknown): never {
  throw error instanceof Error && /^-[A-Z]/.test(error.message)
    ? new Error(error.message.slice(1), { cause: error })
    : error;
}

function single(
  client: DenoRedisClient & Connection,
  send: CommandFunction,
): RedisAdapter {
  let isNew = !client.isConnected && !client.isClosed;
  let connecting: Promise<void> | undefined;
  let connections: number | undefined;
  let hasFailed = false;
  /**
   * The login in progress. During a login, the client claims to be connected and holds nothing
   * back, so a command would get the reply to `AUTH`, or run before `SELECT` in another database.
   */
  let login: Promise<void> | undefined;
  let resolveLogin = () => {};
  const endLogin = () => {
    login = undefined;
    resolveLogin();
  };
  client.addEventListener("connect", () => {
    login ??= new Promise((resolve) => resolveLogin = resolve);
  });
  client.addEventListener("ready", endLogin);
  client.addEventListener("close", endLogin);
  client.addEventListener("ready", () => hasFailed = false);
  return {
    ...inFull(async (args) => {
      if (isNew) {
        // A lazy client connects with its first command, and rejects others until then.
        if (connecting !== undefined || !client.isConnected) {
          connecting ??= client.connect().catch(rethrow)
            .finally(() => connecting = undefined);
          await connecting;
        }
        isNew = false;
      }
      while (login !== undefined) await login;
      try {
        return await send(args);
      } catch (error) {
        // It is also closed while it reconnects, but does not reject commands then.
        hasFailed = client.isClosed;
        throw error;
      }
    }),
    resends() {
      if (connections === undefined) {
        // A new client has yet to connect for the first time.
        connections = client.isConnected ? 0 : -1;
        client.addEventListener("connect", () => void connections!++);
      }
      return Math.max(0, connections);
    },
    onReady: (fn) => client.addEventListener("ready", fn),
    isClosed: () => hasFailed && client.isClosed,
  };
}

/**
 * The client uses the first argument of each command as the key that selects the master.
 * For EVAL that is the script. So the script begins with a comment that contains a hash
 * tag. It is the same for all slots of a master, as servers cache each text that they
 * receive.
 */
function cluster(send: CommandFunction): RedisAdapter {
  let known: Promise<readonly Master[]> | undefined;
  const plain = command(send);
  const routedTo = (slot: number, lua: string) => `--{${tagFor(slot)}}\n${lua}`;
  const evalFor: RedisAdapter["eval"] = async (lua, keys, args) => {
    const slot = slotOf(keys[0]);
    known ??= mastersOf(send).catch((error) => {
      known = undefined;
      throw error;
    });
    const master = (await known).find(({ ranges }) =>
      ranges.some(([from, to]) => from <= slot && slot <= to)
    );
    const script = routedTo(master?.ranges[0][0] ?? slot, lua);
    return await plain.eval(script, keys, args);
  };
  return {
    isCluster: true,
    setIfAbsent: plain.setIfAbsent,
    async eval(lua, keys, args) {
      try {
        return await evalFor(lua, keys, args);
      } catch (error) {
        // Only if the slot has moved: all scripts wait for the question, which always goes
        // to the same master, and that may be down.
        if (!/redirections/.test(String(error))) throw error;
        known = undefined;
        // By its own slot, to which the client is redirected: the next list may be old, too.
        return await plain.eval(routedTo(slotOf(keys[0]), lua), keys, args);
      }
    },
    async *scan(pattern) {
      for (const master of await mastersOf(send)) {
        // Without permission for that key, the client asks the master that it knows.
        await send(["PTTL", keyAt(master)]).catch(() => {});
        const [[slot]] = master.ranges;
        // As a script, because its first argument selects the master.
        const lua = routedTo(slot, 'return redis.call("SCAN", unpack(ARGV))');
        yield* scan(([, ...words]) => plain.eval(lua, [], words), pattern);
      }
    },
  };
}
