/** Arranges the simulated Redis servers into a setup. */
import type { Buffer } from "node:buffer";

import { slotOf } from "../../../../src/backends/redis/clients/slots.ts";
import type { Client, Dependencies } from "../client.ts";
import {
  type Engine,
  ENTRY,
  HOST,
  type Observer,
  type ServerGroup,
  Site,
} from "../site.ts";
import type { Timeline } from "../timeline.ts";
import { openClient } from "./clients.ts";
import { groupOf } from "./faults.ts";
import { Server, type ServerReply } from "./server.ts";
import { GROUP, type Setup, SETUPS } from "./setups.ts";
import { type Node, Shard, type Surroundings } from "./shard.ts";
import { Store } from "./store.ts";

const SLOTS = 16_384;
const SHARDS = { managed: 1, sentinel: 1, cluster: 3, quorum: 3 };
/** Identifies the kind of a command: SET, or a script by its length or hash. */
const COMMAND = /\n(set\r|eval[^]{16})/i;

/** Starts the real Redis. */
export async function startRedisEngine(): Promise<Engine> {
  const store = await Store.start();
  return {
    async openSite(observer, seed) {
      await store.clear();
      // Use "managed" twice as often as the other setups, because it has the most kinds of clients.
      const setup = SETUPS[seed % (SETUPS.length + 1)] ?? "managed";
      return new RedisSite(setup, store, observer);
    },
    [Symbol.asyncDispose]: () => store[Symbol.asyncDispose](),
  };
}

/** The Redis servers of one schedule. */
export class RedisSite extends Site {
  readonly setup: Setup;
  readonly shards: readonly Shard[];
  readonly groups: readonly ServerGroup[];
  readonly #store: Store;
  readonly #sentinel: Sentinel | undefined;

  constructor(setup: Setup, store: Store, observer: Observer) {
    super();
    const isCluster = setup === "cluster";
    const around: Surroundings = {
      ...observer,
      store,
      intercept: (node, words) =>
        isCluster ? this.#asCluster(node, words) : undefined,
      publish: (shard, channel, text) => {
        for (const { primary, replica } of isCluster ? this.shards : [shard]) {
          primary.publish(channel, text);
          if (replica.data === primary.data) replica.publish(channel, text);
        }
      },
      onPromotion: ({ primary }, former) => {
        const text = [GROUP, HOST, former.port, HOST, primary.port].join(" ");
        this.#sentinel?.publish("+switch-master", text);
      },
    };
    this.setup = setup;
    this.shards = Array.from(
      { length: SHARDS[setup] },
      (_, i) => new Shard(7000 + 10 * i, around),
    );
    this.groups = this.shards.map((shard) => groupOf(shard, setup));
    this.#store = store;
    this.#sentinel = setup === "sentinel"
      ? new Sentinel(this.shards[0], observer.timeline)
      : undefined;
  }

  get hasLostData(): boolean {
    return this.shards.some(({ hasLostData }) => hasLostData);
  }

  serverAt(port: number): Server {
    if (port === ENTRY) return this.#sentinel ?? this.shards[0].primary;
    return this.shards.flatMap(({ primary, replica }) => [primary, replica])
      .find((node) => node.port === port)!;
  }

  openClient(dependencies: Dependencies): Client {
    return openClient(this.setup, this.shards, dependencies);
  }

  kindOf(request: Buffer): string | undefined {
    return COMMAND.exec(request.toString("latin1", 0, 40))?.[0];
  }

  votesOn(key: string): Map<string, number>[] {
    const shards = this.setup === "quorum" ? this.shards : [this.#shardOf(key)];
    return shards.map(({ primary, date }) =>
      new Map(
        [...primary.data.locks.get(key) ?? []]
          .map(([owner, end]) => [owner, end + 1 - date] as const)
          .filter(([, leftMs]) => leftMs > 0),
      )
    );
  }

  hasForgotten(owner: string): boolean {
    return this.shards.some(({ forgotten }) => forgotten.has(owner));
  }

  async findEndlessKeys(): Promise<string[]> {
    const keys: string[] = [];
    for (const { primary } of this.shards) {
      keys.push(...await this.#store.endless(primary.data.database));
    }
    return keys;
  }

  #shardOf(key: string): Shard {
    return this.shards[Math.floor(slotOf(key) * this.shards.length / SLOTS)];
  }

  #asCluster(node: Node, words: readonly string[]): ServerReply | undefined {
    const [name, first, count, ...rest] = words;
    if (name === "CLUSTER") {
      return /info/i.test(first) ? "cluster_state:ok\r\n" : this.#slots();
    }
    if (name === "WAIT") return undefined;
    const keys = name.startsWith("EVAL") ? rest.slice(0, +count) : [first];
    const slot = slotOf(keys[0]);
    if (keys.some((key) => slotOf(key) !== slot)) {
      return new Error("CROSSSLOT Keys in request don't hash to the same slot");
    }
    const { primary } = this.#shardOf(keys[0]);
    return primary === node
      ? undefined
      : new Error(`MOVED ${slot} ${HOST}:${primary.port}`);
  }

  #slots(): ServerReply {
    const firstOf = (i: number) => Math.ceil(i * SLOTS / this.shards.length);
    return this.shards.map(({ primary, replica }, i) => [
      firstOf(i),
      firstOf(i + 1) - 1,
      ...[primary, ...replica.isDown ? [] : [replica]]
        .map(({ port }) => [HOST, port, `node${port}`]),
    ]);
  }
}

/** A sentinel that learns of each failover immediately. */
class Sentinel extends Server {
  readonly #shard: Shard;

  constructor(shard: Shard, timeline: Timeline) {
    super(ENTRY, timeline);
    this.#shard = shard;
  }

  override publish(channel: string, text: string): void {
    // node-redis subscribes to a pattern without the plus, which matches nothing.
    super.publish(channel, text);
    super.publish("+slave", text, "+slave");
  }

  protected execute([name, what]: readonly string[]): ServerReply {
    const port = String(this.#shard.primary.port);
    if (name === "INFO") return "loading:0\r\n";
    if (/^master$/i.test(what)) return { ip: HOST, port, flags: "master" };
    return /^get-master/i.test(what) ? [HOST, port] : [];
  }
}
