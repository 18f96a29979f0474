/** Simulates a primary and its replica, including replication and failover. */
import { hashOf, type Peer, Server, type ServerReply } from "./server.ts";
import { type Leases, PLAIN, type Store } from "./store.ts";
import type { Observer } from "../site.ts";
import { EPOCH } from "../timeline.ts";

/** One copy of the data, with the leases on each of its keys. */
export interface Data {
  readonly database: number;
  readonly locks: Map<string, Leases>;
}

/** The services and callbacks that a shard gets from the rest of the simulation. */
export interface Surroundings extends Observer {
  readonly store: Store;
  /** Lets a Cluster reply in place of `node`, for example with a redirection. */
  intercept?(node: Node, words: readonly string[]): ServerReply | undefined;
  /** Delivers a message that was published in `shard`. */
  publish(shard: Shard, channel: string, text: string): void;
  /** Called when a new primary has replaced `former`. */
  onPromotion?(shard: Shard, former: Node): void;
}

const READONLY = "READONLY You can't write against a read only replica.";
/** The commands that the library and its clients need. */
const KNOWN = /^(EVAL|EVALSHA|SET|PTTL|RENAMENX|WAIT|CLUSTER)$/;

/** A server that stores data, as a primary or a replica. */
export class Node extends Server {
  data: Data;
  /** The server replies with LOADING until this time. */
  loadingUntil = 0;
  /** The error with which the server refuses writes as a primary, or "" if it accepts them. */
  refusal = "";
  /** The script cache, by hash. */
  readonly scripts: Map<string, string> = new Map();
  readonly #shard: Shard;
  readonly #around: Surroundings;

  constructor(port: number, shard: Shard, data: Data, around: Surroundings) {
    super(port, around.timeline);
    this.data = data;
    this.#shard = shard;
    this.#around = around;
  }

  /** Whether this server is currently the primary. */
  get isPrimary(): boolean {
    return this.#shard.primary === this;
  }

  protected execute(
    words: readonly string[],
    peer: Peer,
  ): ServerReply | undefined | Promise<ServerReply> {
    const [name, first, ...rest] = words;
    const isLoading = this.timeline.now < this.loadingUntil;
    const role = this.isPrimary ? "master" : "slave";
    if (name === "INFO") return `role:${role}\r\nloading:${+isLoading}\r\n`;
    if (!KNOWN.test(name)) return new Error(`ERR unknown command '${name}'`);
    this.#around.onCommand(words, peer.connection);
    if (isLoading) return new Error("LOADING Redis is loading the dataset");
    const intercepted = this.#around.intercept?.(this, words);
    if (intercepted !== undefined) return intercepted;
    if (name === "WAIT") return this.#wait(peer, Number(rest[0]));
    if (name === "EVAL") {
      this.scripts.set(hashOf(first), first);
      return this.#run(first, rest);
    }
    if (name !== "EVALSHA") return this.#run(PLAIN, ["1", first, ...words]);
    const lua = this.scripts.get(first);
    return lua ? this.#run(lua, rest) : new Error("NOSCRIPT No such script.");
  }

  #wait(peer: Peer, ms: number): ServerReply | undefined {
    if (!this.isPrimary) {
      return new Error("ERR WAIT cannot be used with replica instances.");
    }
    if (this.#shard.isReplicated) return 1;
    this.timeline.after(ms, () => this.unblock(peer, 0));
  }

  async #run(lua: string, words: readonly string[]): Promise<ServerReply> {
    const { store, publish, onChange } = this.#around;
    const { reply, messages, locks } = await store.run(
      this.data.database,
      lua,
      words,
      {
        date: this.#shard.date,
        refusal: this.isPrimary ? this.refusal : READONLY,
        channels: this.channels,
      },
    );
    for (const [key, leases] of locks) this.#shard.change(key, leases);
    for (const [channel, text] of messages) publish(this.#shard, channel, text);
    if (locks.length > 0) onChange();
    return reply;
  }
}

/** A primary and its replica. Replication is immediate, unless their link is broken. */
export class Shard {
  primary: Node;
  replica: Node;
  /** The owners whose grant, extension or release was lost in a failover. */
  readonly forgotten: Set<string> = new Set();
  /** Whether a failover has lost anything. */
  hasLostData = false;
  /** How far the clocks of both servers have been set back. */
  behindMs = 0;
  readonly #around: Surroundings;
  /** The owners whose grant, extension or release the replica has missed. */
  readonly #missed = new Set<string>();

  /** The servers listen on `port` and `port + 1`. */
  constructor(port: number, around: Surroundings) {
    const data = { database: around.store.create(), locks: new Map() };
    this.primary = new Node(port, this, data, around);
    this.replica = new Node(port + 1, this, data, around);
    this.#around = around;
  }

  /** The time on both servers' clocks, in milliseconds since 1970. */
  get date(): number {
    return EPOCH + this.#around.timeline.now - this.behindMs;
  }

  /** Whether the replica is up and has all the primary's data. */
  get isReplicated(): boolean {
    return this.replica.data === this.primary.data && !this.replica.isDown;
  }

  /** Records that the primary has changed the leases on `key`. */
  change(key: string, leases: Leases): void {
    const { locks } = this.primary.data;
    const before = locks.get(key) ?? new Map<string, number>();
    locks.set(key, leases);
    if (this.replica.data === this.primary.data) return;
    for (const owner of [...before.keys(), ...leases.keys()]) {
      if (before.get(owner) !== leases.get(owner)) this.#missed.add(owner);
    }
  }

  /** Stops replication, so that the replica keeps the data that it has now. */
  async breakLink(): Promise<void> {
    const { store, timeline } = this.#around;
    await new Promise<void>((done) =>
      // Copy inside an event of the timeline, so that no command can run during the copy.
      timeline.after(0, async () => {
        const { database, locks } = this.primary.data;
        const copy = await store.copy(database);
        this.replica.data = { database: copy, locks: new Map(locks) };
        done();
      })
    );
  }

  /** Restores replication. The replica catches up immediately. */
  restoreLink(): void {
    this.replica.data = this.primary.data;
    this.#missed.clear();
  }

  /** Swaps the roles of the two servers. Writes that the replica has missed are lost. */
  promote(): void {
    const former = this.primary;
    [this.primary, this.replica] = [this.replica, former];
    this.hasLostData ||= this.primary.data !== former.data;
    for (const owner of this.#missed) this.forgotten.add(owner);
    this.restoreLink();
    this.#around.onPromotion?.(this, former);
    this.#around.onChange();
  }
}
