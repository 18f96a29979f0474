/**
 * Imitates `@db/redis`, which runs only under Deno, and can't be installed without access to JSR.
 * It has the members by which the library recognizes that client. Wherever it matters to a lock, it
 * behaves like versions 0.33 to 0.41:
 *
 * - It sends one command at a time, and waits for the reply before it sends the next.
 * - If the connection breaks, it reconnects and resends the command, and reports itself as closed
 *   in the meantime. After too many attempts, it stays closed.
 * - It reports itself as connected before it has logged in, and holds no command back until then.
 * - The message of an error reply is the raw line, such as `-NOSCRIPT …`.
 * - A lazy client rejects commands that are sent while its first command is connecting it.
 * - A pool and a cluster throw if their `connection` is read.
 * - A cluster treats the first argument of every command as its key.
 */
import { Buffer } from "node:buffer";
import { createConnection, type Socket } from "node:net";

import { slotOf } from "../../../src/backends/redis/clients/slots.ts";
import { encode, parseReply, type Reply } from "./resp.ts";

/** Where to connect, and how often to try. */
export interface ConnectOptions {
  hostname: string;
  port: number;
  password?: string;
  db?: number;
  /** The limit on resending a command, and on attempts to connect each time. The default is 10. */
  maxRetryCount?: number;
  /** Returns the pause in milliseconds after a failed attempt. */
  backoff?: (attempt: number) => number;
}

type Value = string | number | Uint8Array;

/** An error reply from the server, as opposed to a broken connection. */
class ErrorReplyError extends Error {}

class Connection {
  isClosed = false;
  isConnected = false;
  readonly #events = new EventTarget();
  readonly #options: ConnectOptions;
  readonly #tries: number;
  #socket: Socket | undefined;
  #settle: ((reply: Reply) => void) | undefined;
  #connecting: Promise<void> | undefined;
  #last: Promise<unknown> = Promise.resolve();

  constructor(options: ConnectOptions) {
    this.#options = options;
    this.#tries = options.maxRetryCount ?? 10;
  }

  addEventListener(type: string, listener: () => void): void {
    this.#events.addEventListener(type, listener);
  }

  connect(): Promise<void> {
    return this.#connecting ??= this.#connect().finally(() =>
      this.#connecting = undefined
    );
  }

  async #connect(): Promise<void> {
    for (let attempt = 1;; attempt++) {
      try {
        await this.#open();
        break;
      } catch (error) {
        if (attempt >= this.#tries || error instanceof ErrorReplyError) {
          throw error;
        }
        await this.#backOff(attempt);
      }
    }
    this.#events.dispatchEvent(new Event("ready"));
  }

  async #open(): Promise<void> {
    const { hostname: host, port, password, db } = this.#options;
    const socket = createConnection({ host, port });
    socket.setNoDelay(true);
    let bytes: Buffer = Buffer.alloc(0);
    socket.on("data", (chunk: Buffer) => {
      bytes = Buffer.concat([bytes, chunk]);
      const reply = parseReply(bytes);
      if (reply === undefined) return;
      bytes = bytes.subarray(reply.end);
      this.#settle?.(reply.value);
    });
    await new Promise<void>((resolve, reject) => {
      socket.on("connect", resolve);
      socket.on("error", reject);
      socket.on("close", () => reject(new Error("The server hung up")));
    });
    this.#socket = socket;
    this.isClosed = false;
    this.isConnected = true;
    this.#events.dispatchEvent(new Event("connect"));
    try {
      if (password !== undefined) await this.#send(["AUTH", password]);
      if (db !== undefined) await this.#send(["SELECT", db]);
    } catch (error) {
      this.close();
      throw error;
    }
  }

  #backOff(attempt: number): Promise<void> {
    const ms = this.#options.backoff?.(attempt) ?? 500;
    return new Promise((done) => setTimeout(done, ms));
  }

  async #send(words: readonly Value[]): Promise<unknown> {
    const socket = this.#socket!;
    const reply = await new Promise<Reply>((resolve, reject) => {
      if (socket.destroyed) return reject(new Error("Bad resource ID"));
      const cut = () => reject(new Error("The connection broke"));
      socket.once("close", cut);
      this.#settle = (reply) => {
        socket.off("close", cut);
        resolve(reply);
      };
      socket.write(encode(words.map(String)));
    });
    if (reply instanceof Error) throw new ErrorReplyError(`-${reply.message}`);
    return reply;
  }

  sendCommand(command: string, args: Value[] = []): Promise<unknown> {
    const reply = this.#last.then(() =>
      this.#sendWithRetries([command, ...args])
    );
    this.#last = reply.catch(() => {});
    return reply;
  }

  async #sendWithRetries(words: readonly Value[]): Promise<unknown> {
    if (this.#socket === undefined) {
      throw new TypeError("Cannot read properties of undefined");
    }
    try {
      return await this.#send(words);
    } catch (error) {
      const wasClosed = this.isClosed && !this.isConnected;
      if (error instanceof ErrorReplyError || wasClosed) throw error;
      for (let attempt = 1; attempt <= this.#tries; attempt++) {
        this.close();
        try {
          await this.connect();
          return await this.#send(words);
        } catch {
          await this.#backOff(attempt);
        }
      }
      throw error;
    }
  }

  close(): void {
    const wasClosed = this.isClosed;
    this.isClosed = true;
    this.isConnected = false;
    this.#socket?.destroy();
    if (!wasClosed) this.#events.dispatchEvent(new Event("close"));
  }
}

/** Sends commands, either over one connection or over several. */
interface Executor {
  readonly connection: Connection;
  sendCommand(command: string, args?: Value[]): Promise<unknown>;
  close(): void;
}

/** The public client. */
export class DenoRedis {
  readonly #executor: Executor;

  constructor(executor: Executor) {
    this.#executor = executor;
  }

  get isClosed(): boolean {
    return this.#executor.connection.isClosed;
  }

  get isConnected(): boolean {
    return this.#executor.connection.isConnected;
  }

  addEventListener(type: string, listener: () => void): void {
    this.#executor.connection.addEventListener(type, listener);
  }

  connect(): Promise<void> {
    return this.#executor.connection.connect();
  }

  sendCommand(command: string, args?: Value[]): Promise<unknown> {
    return this.#executor.sendCommand(command, args);
  }

  /** Like the real client, this takes options only as an object, and ignores any other form. */
  set(
    key: string,
    value: Value,
    options: { nx?: boolean; px?: number } = {},
  ): Promise<unknown> {
    const { nx, px } = options;
    return this.sendCommand("SET", [
      ...[key, value],
      ...px === undefined ? [] : ["PX", px],
      ...nx ? ["NX"] : [],
    ]);
  }

  get(key: string): Promise<unknown> {
    return this.sendCommand("GET", [key]);
  }

  del(...keys: string[]): Promise<unknown> {
    return this.sendCommand("DEL", keys);
  }

  eval(script: string, keys: string[], args: string[]): Promise<unknown> {
    return this.sendCommand("EVAL", [script, keys.length, ...keys, ...args]);
  }

  evalsha(sha: string, keys: string[], args: string[]): Promise<unknown> {
    return this.sendCommand("EVALSHA", [sha, keys.length, ...keys, ...args]);
  }

  exec(): Promise<unknown> {
    return this.sendCommand("EXEC");
  }

  /** A pipeline looks like a client, but replies "OK" to every command without sending it. */
  pipeline(): DenoRedis & { flush(): Promise<unknown[]> } {
    const client = new DenoRedis({
      connection: this.#executor.connection,
      sendCommand: () => Promise.resolve("OK"),
      close: () => this.close(),
    });
    return Object.assign(client, { flush: () => Promise.resolve([]) });
  }

  tx(): ReturnType<DenoRedis["pipeline"]> {
    return this.pipeline();
  }

  close(): void {
    this.#executor.close();
  }
}

/** Returns a connected client. */
export async function connect(options: ConnectOptions): Promise<DenoRedis> {
  const connection = new Connection(options);
  await connection.connect();
  return new DenoRedis({
    connection,
    sendCommand: (command, args) => connection.sendCommand(command, args),
    close: () => connection.close(),
  });
}

/** Returns a client that connects when it gets its first command. */
export function createLazyClient(options: ConnectOptions): DenoRedis {
  const connection = new Connection(options);
  let isUsed = false;
  return new DenoRedis({
    connection,
    async sendCommand(command, args) {
      if (!isUsed) {
        isUsed = true;
        if (!connection.isConnected) await connection.connect();
      }
      return await connection.sendCommand(command, args);
    },
    close() {
      if (isUsed) connection.close();
    },
  });
}

/** Returns a pool, which sends each command over any free connection. */
export function createPoolClient(
  options: { connection: ConnectOptions; maxConnections?: number },
): Promise<DenoRedis> {
  const all = new Set<Connection>();
  const idle: Connection[] = [];
  const waiting: ((connection: Connection) => void)[] = [];
  const checkOut = async (): Promise<Connection> => {
    const free = idle.shift();
    if (free !== undefined) return free;
    if (all.size >= (options.maxConnections ?? 8)) {
      return await new Promise((resolve) => waiting.push(resolve));
    }
    const connection = new Connection(options.connection);
    all.add(connection);
    try {
      await connection.connect();
    } catch (error) {
      all.delete(connection);
      throw error;
    }
    return connection;
  };
  return Promise.resolve(
    new DenoRedis({
      get connection(): Connection {
        throw new Error("PoolClient.connection is not supported");
      },
      async sendCommand(command, args) {
        const connection = await checkOut();
        try {
          return await connection.sendCommand(command, args);
        } finally {
          const next = waiting.shift();
          if (next === undefined) idle.push(connection);
          else next(connection);
        }
      },
      close() {
        for (const connection of all) connection.close();
      },
    }),
  );
}

type Range = [from: number, to: number, master: [host: string, port: number]];

/** Returns a Cluster client, which routes each command by the slot of its first argument. */
export async function connectToCluster(
  { nodes }: { nodes: readonly { hostname: string; port: number }[] },
): Promise<DenoRedis> {
  const open = new Map<number, DenoRedis>();
  const nodeAt = async (port: number) => {
    const node = open.get(port) ??
      await connect({ hostname: nodes[0].hostname, port });
    open.set(port, node);
    return node;
  };
  const portBySlot = new Map<number, number>();
  const readSlots = async () => {
    const first = await nodeAt(nodes[0].port);
    const ranges = await first.sendCommand("CLUSTER", ["SLOTS"]) as Range[];
    for (const [from, to, [, port]] of ranges) {
      for (let slot = from; slot <= to; slot++) portBySlot.set(slot, port);
    }
  };
  await readSlots();
  let hasMoved = false;
  return new DenoRedis({
    get connection(): Connection {
      throw new Error("Not implemented: Not implemented yet");
    },
    async sendCommand(command, args = []) {
      if (hasMoved) await readSlots();
      hasMoved = false;
      const slot = slotOf(String(args[0]));
      let redirectPort: number | undefined;
      let lastError: unknown;
      for (let sent = 0; sent < 16; sent++) {
        const node = await nodeAt(redirectPort ?? portBySlot.get(slot)!);
        try {
          if (redirectPort !== undefined) await node.sendCommand("ASKING");
          return await node.sendCommand(command, args);
        } catch (error) {
          const [code, moved, to] = (error as Error).message.split(" ");
          if (code !== "-MOVED" && code !== "-ASK") throw error;
          lastError = error;
          const port = Number(to.split(":").at(-1));
          redirectPort = code === "-ASK" ? port : undefined;
          if (redirectPort !== undefined) continue;
          // Like the real client, update the slot that the reply names, but route the retry by the
          // first argument again. The other slots are refreshed before the next command.
          portBySlot.set(Number(moved), port);
          hasMoved = true;
        }
      }
      throw new Error(
        `Too many Cluster redirections? (last error: ${lastError})`,
      );
    },
    close() {
      for (const node of open.values()) node.close();
    },
  });
}
