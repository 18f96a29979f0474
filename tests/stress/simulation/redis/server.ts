/** What all simulated servers share: the protocol, the handshake, and subscriptions. */
import { Buffer } from "node:buffer";
import { createHash } from "node:crypto";

import { parseReply, type Reply } from "../../../support/redis/resp.ts";
import type { Connection, Listener } from "../network.ts";
import type { Timeline } from "../timeline.ts";

/** A reply, which may contain maps. */
export type ServerReply = Reply | ServerReply[] | {
  readonly [name: string]: ServerReply;
};

/** The server's state for one connection. */
export interface Peer {
  readonly connection: Connection;
  protocol: number;
  /** The channels and patterns that the connection has subscribed to. */
  readonly channels: Set<string>;
  /** The commands that have no reply yet. `rest` has the bytes of an incomplete command. */
  readonly commands: string[][];
  rest: Buffer;
}

/** The base class of the simulated servers. */
export abstract class Server implements Listener {
  readonly name: string;
  readonly port: number;
  isDown = false;
  frozenUntil = 0;
  protected readonly timeline: Timeline;
  readonly #peers = new Set<Peer>();

  constructor(port: number, timeline: Timeline) {
    this.name = `:${port}`;
    this.port = port;
    this.timeline = timeline;
  }

  /** Returns the reply, or `undefined` if the command blocks until `unblock()` is called. */
  protected abstract execute(
    words: readonly string[],
    peer: Peer,
  ): ServerReply | undefined | Promise<ServerReply | undefined>;

  /** The channels that have a subscriber. */
  get channels(): string[] {
    return [...this.#peers].flatMap(({ channels }) => [...channels]);
  }

  accept(connection: Connection): (bytes: Buffer | undefined) => unknown {
    const peer: Peer = {
      connection,
      protocol: 2,
      channels: new Set(),
      commands: [],
      rest: Buffer.alloc(0),
    };
    this.#peers.add(peer);
    return (bytes) => {
      if (bytes === undefined) return this.#peers.delete(peer);
      const isBlocked = peer.commands.length > 0;
      peer.rest = Buffer.concat([peer.rest, bytes]);
      for (let next; (next = parseReply(peer.rest));) {
        peer.rest = peer.rest.subarray(next.end);
        peer.commands.push(next.value as string[]);
      }
      return isBlocked || this.#work(peer);
    };
  }

  /** Closes all connections. */
  hangUp(): void {
    for (const { connection } of [...this.#peers]) connection.hangUp();
  }

  /** Sends a message to the subscribers of `channel`, and to those of `pattern` if given. */
  publish(channel: string, text: string, pattern?: string): void {
    for (const peer of this.#peers) {
      if (peer.channels.has(channel)) {
        const { name } = peer.connection;
        this.timeline.trace(() => `${name} ${this.name} is notified: ${text}`);
        push(peer, ["message", channel, text]);
      }
      if (pattern !== undefined && peer.channels.has(pattern)) {
        push(peer, ["pmessage", pattern, channel, text]);
      }
    }
  }

  /** Replies to a command that has blocked its connection. */
  protected async unblock(peer: Peer, reply: ServerReply): Promise<void> {
    this.#reply(peer, reply);
    await this.#work(peer);
  }

  async #work(peer: Peer): Promise<void> {
    while (peer.commands.length > 0 && this.#peers.has(peer)) {
      const [first, ...args] = peer.commands[0];
      const name = first.toUpperCase();
      if (name.endsWith("SUBSCRIBE")) {
        this.#subscribe(peer, name.toLowerCase(), args);
        continue;
      }
      const reply = greet(peer, name, args) ??
        await this.execute([name, ...args], peer);
      if (reply === undefined) return;
      this.#reply(peer, reply);
    }
  }

  #reply(peer: Peer, reply: ServerReply): void {
    const words = peer.commands.shift()!;
    this.timeline.trace(() =>
      `${peer.connection.name} ${this.name} ${describe(words)} -> ` +
      (reply instanceof Error ? reply.message : JSON.stringify(reply))
    );
    peer.connection.reply(encode(reply, peer.protocol));
  }

  #subscribe(peer: Peer, verb: string, named: readonly string[]): void {
    const { channels, commands, connection } = peer;
    commands.shift();
    this.timeline.trace(() => `${connection.name} ${this.name} ${verb}`);
    const all = named.length > 0 ? named : [...channels];
    if (all.length === 0) push(peer, [verb, null, 0]);
    for (const channel of all) {
      if (verb.includes("un")) channels.delete(channel);
      else channels.add(channel);
      connection.isSubscribed ||= channel.startsWith("lock:");
      push(peer, [verb, channel, channels.size]);
    }
  }
}

/** Returns the reply to a handshake command, or `undefined` for any other command. */
function greet(
  peer: Peer,
  name: string,
  [first]: readonly string[],
): ServerReply | undefined {
  if (name === "HELLO") return { proto: peer.protocol = Number(first) };
  if (name === "CLIENT") return first === "ID" ? 1 : "OK";
  if (name === "PING") return "PONG";
  return name === "QUIT" || name === "READONLY" ? "OK" : undefined;
}

function push({ connection, protocol }: Peer, message: ServerReply[]): void {
  const text = encode(message, protocol);
  connection.reply(protocol === 3 ? `>${text.slice(1)}` : text);
}

function encode(reply: ServerReply, protocol: number): string {
  if (reply === null) return protocol === 3 ? "_\r\n" : "$-1\r\n";
  if (reply instanceof Error) return `-${reply.message}\r\n`;
  if (typeof reply === "number") return `:${reply}\r\n`;
  if (typeof reply === "string") {
    return `$${Buffer.byteLength(reply)}\r\n${reply}\r\n`;
  }
  const items = Array.isArray(reply) ? reply : Object.entries(reply).flat();
  const head = Array.isArray(reply) || protocol === 2
    ? `*${items.length}`
    : `%${items.length / 2}`;
  return `${head}\r\n${items.map((item) => encode(item, protocol)).join("")}`;
}

const hashes = new Map<string, string>();

/** Returns the SHA-1 hash of a script. */
export function hashOf(lua: string): string {
  if (!hashes.has(lua)) {
    hashes.set(lua, createHash("sha1").update(lua).digest("hex"));
  }
  return hashes.get(lua)!;
}

/** Formats a command for the trace. It shows a script by its hash, and omits derived keys. */
function describe([name, ...args]: readonly string[]): string {
  if (!/^eval/i.test(name)) return [name, ...args].join(" ");
  const [script, , ...words] = args;
  return [
    `#${(/sha/i.test(name) ? script : hashOf(script)).slice(0, 4)}`,
    ...words.filter((word) => word[0] !== "{").map((word) => word || '""'),
  ].join(" ");
}
