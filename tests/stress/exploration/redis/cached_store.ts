/** Remembers the outcome of each script, because most schedules repeat the commands of others. */
import type { RedisServer } from "../../../support/redis/server.ts";
import { hashOf } from "../../simulation/redis/server.ts";
import {
  type Circumstances,
  type Outcome,
  Store,
} from "../../simulation/redis/store.ts";

/** Saves database 0 in database 1, under the hash of its contents, and returns the hash. */
const SAVE = `local keys, dumps = redis.call("KEYS", "*"), {}
table.sort(keys)
for i, key in ipairs(keys) do dumps[i] = {key, redis.call("DUMP", key)} end
local packed = cmsgpack.pack(dumps)
local hash = redis.sha1hex(packed)
redis.call("SELECT", 1)
redis.call("SET", hash, packed)
return hash`;

/** Replaces database 0 with a saved one. An unknown hash gives an empty database. */
const RESTORE = `redis.call("FLUSHDB")
redis.call("SELECT", 1)
local packed = redis.call("GET", ARGV[1])
redis.call("SELECT", 0)
for _, each in ipairs(packed and cmsgpack.unpack(packed) or {}) do
  redis.call("RESTORE", each[1], 0, each[2])
end`;

/** A store with one database, which runs a script only once for the same data, input and time. */
export class CachedStore extends Store {
  readonly #server: RedisServer;
  readonly #cache = new Map<string, { outcome: Outcome; hash: string }>();
  /** The hashes of the schedule's data, and of the data that the real server has. */
  #hash = "empty";
  #serverHash = "empty";

  constructor(server: RedisServer) {
    super(server);
    this.#server = server;
  }

  override clear(): Promise<void> {
    this.#hash = "empty";
    return Promise.resolve();
  }

  override create(): number {
    return 0;
  }

  override async run(
    database: number,
    lua: string,
    words: readonly string[],
    circumstances: Circumstances,
  ): Promise<Outcome> {
    const key = JSON.stringify([this.#hash, hashOf(lua), words, circumstances]);
    let entry = this.#cache.get(key);
    if (entry === undefined) {
      if (this.#serverHash !== this.#hash) {
        await this.#server.command("EVAL", RESTORE, 0, this.#hash);
      }
      const outcome = await super.run(database, lua, words, circumstances);
      this.#serverHash = String(await this.#server.command("EVAL", SAVE, 0));
      entry = { outcome, hash: this.#serverHash };
      this.#cache.set(key, entry);
    }
    this.#hash = entry.hash;
    return entry.outcome;
  }
}
