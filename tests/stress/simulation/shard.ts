/** A primary and its replica, and the ways in which they change places. */
import { hashOf, type Peer, Server, type ServerReply } from "./server.ts";
import { type Leases, PLAIN, type Store } from "./store.ts";
import { EPOCH, type Timeline } from "./timeline.ts";

/** One copy of the data, and who has which lock in it. */
export interface Data {
  readonly database: number;
  readonly locks: Map<string, Leases>;
}

/** What the servers of a shard need of the others, and tell them. */
export interface Surroundings {
  readonly timeline: Timeline;
  readonly store: Store;
  /** In a Cluster: its answer in the place of that of `node`, as a redirection. */
  intercept?(node: Node, words: readonly string[]): ServerReply | undefined;
  /** Delivers a message that was published in `shard`. */
  publish(shard: Shard, channel: string, text: string): void;
  /** A command has come from `peer`. */
  onCommand(words: readonly string[], peer: Peer): void;
  /** A lock has changed. */
  onChange(): void;
  /** The primary of `shard` is another one than `former`. */
  onPromotion?(shard: Shard, former: Node): void;
}

const READONLY = "READONLY You can't write against a read only replica.";
/** The commands that the library and its clients need. */
const KNOWN = /^(EVAL|EVALSHA|SET|PTTL|RENAMENX|WAIT|CLUSTER)$/;

/** A server with data. */
export class Node extends Server {
  data: Data;
  /** Until when it loads its data. */
  loadingUntil = 0;
  /** The error with which it refuses writes as a primary; empty if it takes them. */
  refusal = "";
  /** The scripts that it knows, by their hashes. */
  readonly scripts: Map<string, string> = new Map();
  readonly #shard: Shard;
  readonly #around: Surroundings;

  constructor(port: number, shard: Shard, data: Data, around: Surroundings) {
    super(port, around.timeline);
    this.data = data;
    this.#shard = shard;
    this.#around = around;
  }

  /** Whether it takes writes. */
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
    this.#around.onCommand(words, peer);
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

/** Two servers. The replica has each write at once, unless its link is broken. */
export class Shard {
  primary: Node;
  replica: Node;
  /** The owners of which a failover has lost a grant, an extension or a release. */
  readonly forgotten: Set<string> = new Set();
  /** Whether a failover has lost anything. */
  hasLostData = false;
  /** By how much the clocks of both were set back. */
  behindMs = 0;
  readonly #around: Surroundings;
  /** Those of which the replica has missed that. */
  readonly #missed = new Set<string>();

  /** The servers are at `port` and the next one. */
  constructor(port: number, around: Surroundings) {
    const data = { database: around.store.create(), locks: new Map() };
    this.primary = new Node(port, this, data, around);
    this.replica = new Node(port + 1, this, data, around);
    this.#around = around;
  }

  /** The date by the clocks of both, in milliseconds. */
  get date(): number {
    return EPOCH + this.#around.timeline.now - this.behindMs;
  }

  /** Whether the replica has all data. */
  get isReplicated(): boolean {
    return this.replica.data === this.primary.data && !this.replica.isDown;
  }

  /** The primary has written to a lock. */
  change(key: string, leases: Leases): void {
    const { locks } = this.primary.data;
    const before = locks.get(key) ?? new Map<string, number>();
    locks.set(key, leases);
    if (this.replica.data === this.primary.data) return;
    for (const owner of [...before.keys(), ...leases.keys()]) {
      if (before.get(owner) !== leases.get(owner)) this.#missed.add(owner);
    }
  }

  /** The replica stays with the data of this moment. */
  async breakLink(): Promise<void> {
    const { store, timeline } = this.#around;
    await new Promise<void>((done) =>
      // As an event, so that no command comes in between.
      timeline.after(0, async () => {
        const { database, locks } = this.primary.data;
        const copy = await store.copy(database);
        this.replica.data = { database: copy, locks: new Map(locks) };
        done();
      })
    );
  }

  /** The replica catches up. */
  restoreLink(): void {
    this.replica.data = this.primary.data;
    this.#missed.clear();
  }

  /** The two change places. What the replica lacks is lost. */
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
