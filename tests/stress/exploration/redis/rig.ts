/** Explores one Redis server through ioredis. */
import type { Redis } from "ioredis";

import * as acquire from "../../../../src/backends/redis/lua/acquire.ts";
import * as leases from "../../../../src/backends/redis/lua/lease_scripts.ts";
import * as queue from "../../../../src/backends/redis/lua/queue_scripts.ts";
import * as release from "../../../../src/backends/redis/lua/release.ts";
import { FIND } from "../../../../src/backends/redis/recovery/orphans.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { hashOf } from "../../simulation/redis/server.ts";
import { RedisSite } from "../../simulation/redis/site.ts";
import { ENTRY, HOST } from "../../simulation/site.ts";
import type { Rig } from "../rig.ts";
import { SCENARIOS } from "../scenarios.ts";
import { CachedStore } from "./cached_store.ts";

/** Starts the real Redis. */
export async function startRedisRig(): Promise<Rig> {
  const store = new CachedStore(await startRedis());
  /** The scripts that earlier runs loaded, and those that the server of the last run has. */
  const known = new Map<string, string>();
  let loaded = known;
  return {
    scenarios: SCENARIOS,
    checksRecovery: false,
    mayReorder: false,
    async openSite(observer) {
      await store.clear();
      const site = new RedisSite("managed", store, observer);
      loaded = site.shards[0].primary.scripts;
      for (const [hash, lua] of known) loaded.set(hash, lua);
      return site;
    },
    openClient({ modules }) {
      const ioredis = modules.load<{ Redis: typeof Redis }>("ioredis");
      const target = new ioredis.Redis(ENTRY, HOST).on("error", () => {});
      return { name: "ioredis", target, close: () => target.disconnect() };
    },
    warmUp() {
      const hasNewScripts = loaded.size > known.size;
      for (const [hash, lua] of loaded) known.set(hash, lua);
      return hasNewScripts;
    },
    tidy,
    [Symbol.asyncDispose]: () => store[Symbol.asyncDispose](),
  };
}

const SCRIPTS = { ...acquire, ...leases, ...queue, ...release, FIND };

/** Names the main scripts, and leaves out housekeeping commands. */
function tidy(line: string): string | undefined {
  if (/ (HELLO|CLIENT|INFO) |lock:inbox:queues/i.test(line)) return undefined;
  for (const [name, script] of Object.entries(SCRIPTS)) {
    const { lua } = Object(script);
    if (lua) line = line.replace(`#${hashOf(lua).slice(0, 4)}`, name);
  }
  return line.replace(/ :\d+ /, " ");
}
