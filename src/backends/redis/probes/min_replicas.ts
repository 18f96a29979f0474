/**
 * Makes `min-replicas-to-write` work: a server with fewer replicas refuses writes, as
 * they would be lost with it. Redis before 6.2.7 and KeyDB ignore that in scripts, so an
 * isolated primary would still grant and renew locks.
 *
 * A script can see that it is set, but not to how many. So from then on, a plain write is
 * sent before a script. If the server refuses the write, the script is not sent. That is
 * not done from the start, as it costs a round trip, in which other commands overtake the
 * script.
 */

import { systemClock } from "../../../core/util/clock.ts";
import type { RedisAdapter } from "../clients/adapter.ts";
import { inText } from "../clients/text.ts";
import { derivedKey } from "../commands/keys.ts";
import { masterOrSlotOf } from "../commands/masters.ts";
import { prepare, type Source } from "../commands/script.ts";

/** For how long an accepted write counts: the server counts its replicas each second. */
const COUNTED_MS = 1_000;

/** `mayWantReplicas` says whether it is set, or can't be read. It takes about 2 µs. */
export const MAY_WANT_REPLICAS = `local function mayWantReplicas()
  local info = redis.pcall("INFO", "replication")
  return type(info) ~= "string" or
    string.find(info, "min_slaves_good_slaves", 1, true)
end
`;

/** In place of a write that is refused for another reason first. It only notices if none is left. */
const REQUIRE_A_REPLICA = `local info = redis.pcall("INFO", "replication")
if string.find(tostring(info), "role:master.*min_slaves_good_slaves:0") then
  return redis.error_reply("NOREPLICAS The primary has no replica")
end`;

/** The reply of a guarded script that has done nothing. */
const NOT_RUN = "min-replicas-to-write";

/** The guarded scripts, by the text that they guard. */
const guardedScripts = new Map<string, Source>();

/** The backends of one client share its port, and each would add another guard. */
const heeding = new WeakSet<RedisAdapter>();

/** A script that runs `lua` unless the server may want replicas. */
function guarded(lua: string): Source {
  let script = guardedScripts.get(lua);
  if (script === undefined) {
    const guard = `if mayWantReplicas() then return "${NOT_RUN}" end\n`;
    script = { lua: MAY_WANT_REPLICAS + guard + lua, sha: undefined };
    guardedScripts.set(lua, script);
    void prepare(script);
  }
  return script;
}

/**
 * Makes the scripts of `redis` fail as plain writes do while replicas are missing.
 *
 * @param mayBeSet Whether that is known already, so that no script has to find out.
 */
export function heedMinReplicas(redis: RedisAdapter, mayBeSet: boolean): void {
  if (heeding.has(redis)) return;
  heeding.add(redis);
  const { eval: evalInFull, evalSha } = redis;
  /** In a Cluster, each master has its own replicas. */
  const acceptedAt = new Map<unknown, number>();
  const writeAhead = async (key: string) => {
    const now = systemClock.now();
    try {
      await redis.setIfAbsent(derivedKey(redis, key, "check"), "", "PX", 1);
    } catch (error) {
      if (/NOREPLICAS/.test(String(error))) throw error;
      // The script needs less memory and fewer rights, and meets all other errors itself.
      if (!/\b(OOM|NOPERM)\b/.test(String(error))) return;
      await evalInFull(REQUIRE_A_REPLICA, [key], []);
    }
    acceptedAt.set(masterOrSlotOf(redis, key), now);
  };
  const run = async (
    script: Source,
    keys: readonly string[],
    args: readonly string[],
  ) => {
    const send = ({ lua, sha }: Source) =>
      script.sha === undefined || sha === undefined
        ? evalInFull(lua, keys, args)
        : evalSha!(sha, keys, args, lua);
    // Scripts without arguments only read.
    if (args.length === 0) return await send(script);
    if (!mayBeSet) {
      const reply = await send(guarded(script.lua));
      if (inText(reply) !== NOT_RUN) return reply;
      mayBeSet = true;
    }
    const at = acceptedAt.get(masterOrSlotOf(redis, keys[0])) ?? -Infinity;
    if (systemClock.now() - at >= COUNTED_MS) await writeAhead(keys[0]);
    return await send(script);
  };
  redis.eval = (lua, keys, args) => run({ lua, sha: undefined }, keys, args);
  if (evalSha === undefined) return;
  redis.evalSha = (sha, keys, args, lua) => run({ lua, sha }, keys, args);
}
