/** Counts the keys that tests have left behind on a server. */

/**
 * Counts in a script, because hundreds of tests leave so many fencing counters that one command for
 * each would dominate the suite. The keys of fencing tokens and the index of queues may stay, as
 * long as they expire within a day. So may the write of a millisecond that precedes a script on an
 * old server.
 */
const COUNT = `
local left = 0
for _, key in ipairs(redis.call("KEYS", "*")) do
  local ms = redis.call("PTTL", key)
  local mayStay = key:match(":fence$") or key:match(":seen$")
    or key == "lock:inbox:queues" or (key:match(":check$") and ms <= 1)
  local isGone = ms == -2
  if not isGone and (not mayStay or ms < 0 or ms > 86400000) then
    left = left + 1
  end
end
return left`;

/** Returns how many keys on the server should have been deleted. */
export async function keysLeft(
  server: { command(...args: (string | number)[]): Promise<unknown> },
): Promise<number> {
  // A Cluster returns one count for each master.
  const counts = [await server.command("EVAL", COUNT, 0)].flat();
  return counts.reduce<number>((sum, count) => sum + Number(count), 0);
}
