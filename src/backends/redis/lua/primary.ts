/** Keeps a script from reporting the stale data of a replica after a failover. */

import { NON_LOCAL_KEY_ERROR } from "../clients/masters.ts";

/**
 * Lua that exits the script with an error if the server refuses writes, for example because it is a
 * replica. A script includes it before reporting that `lock` is free, taken by `holder`, or lost. A
 * replica would serve those reads, but it may lag behind, or have the data of an earlier primary.
 *
 * The check is a write that changes nothing, and that works on a server that is out of memory. If
 * the Redis user lacks permission for that write, the script continues unchecked.
 *
 * The returned error starts with its code, as clients and proxies expect. Redis 6 would otherwise
 * put the script's line number first.
 */
export const PRIMARY_ONLY =
  `local write = holder and redis.pcall("RENAMENX", lock, lock) or
  redis.pcall("DEL", lock)
local refusal = type(write) == "table" and
  (string.match(write.err, "READONLY.*") or string.match(write.err, "NOREPLICAS.*") or
  string.match(write.err, "MISCONF.*") or string.match(write.err, "ERR ${NON_LOCAL_KEY_ERROR}.*"))
if refusal then return {err = refusal} end
`;
