/**
 * Stands in for `@db/redis` of JSR, which runs under Deno only and is out of
 * reach where npm is all there is. It has the members that tell it from other
 * clients, and does as that one does (0.33 to 0.41) where a lock could notice:
 *
 * - one command at a time, the next one after the reply;
 * - after a cut it connects again and sends the same command again, and calls
 *   itself closed meanwhile; having tried often enough, it stays closed;
 * - it calls itself connected before it logs in, and holds no command back then;
 * - an error reply is the line as it was sent, `-NOSCRIPT …`;
 * - a lazy client fails what is sent while its first command connects it;
 * - a pool and a cluster throw where they are asked for their connection;
 * - a cluster takes the first argument of any command for its key.
 */
import { Buffer } from "node:buffer";
import { createConnection, type Socket } from "node:net";

import { slotOf } from "../../src/backends/redis/clients/slots.ts";
import { encode, parseReply, type Reply } from "./resp.ts";

/** Where to connect, and how often to try. */
export interface ConnectOptions {
  hostname: string;
  port: number;
  password?: string;
  db?: number;
  /** 10 unless given: for each command, and for each of its connections. */
  maxRetryCount?: number;
  /** Milliseconds before the nth try. */
  backoff?: (attempt: number) => number;
}

type Value = string | number | Uint8Array;

/** What the server said, as opposed to a connection that broke. */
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

/** What commands go through: a connection, or something in front of several. */
interface Executor {
  readonly connection: Connection;
  sendCommand(command: string, args?: Value[]): Promise<unknown>;
  close(): void;
}

/** The client that its users see. */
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

  /** No options but those of its own form count: the others are passed over. */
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

  /** A pipeline is a client, too, that says "OK" and sends nothing yet. */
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

/** A connected client. */
export async function connect(options: ConnectOptions): Promise<DenoRedis> {
  const connection = new Connection(options);
  await connection.connect();
  return new DenoRedis({
    connection,
    sendCommand: (command, args) => connection.sendCommand(command, args),
    close: () => connection.close(),
  });
}

/** One that connects at its first command. */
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

/** A pool: each command goes by whichever connection is free. */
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

/** A cluster: the master is that of the slot of the first argument. */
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
          // It learns where the slot is that was asked for, and asks again by
          // that of the first argument. All others it reads before the next command.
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
