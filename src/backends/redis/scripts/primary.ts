import { NOT_LOCAL } from "../clients/masters.ts";

/**
 * Lua that ends a script with an error if this server refuses writes. A replica answers
 * reads, but it may be behind, or have the data of an earlier primary. So a script that is
 * about to report that the lock `lock` is free, taken by `holder` or lost tries a write
 * first. This one changes nothing, and works on a server that is out of memory. A user
 * without the right to it gets the answer unchecked. The error begins with its code, as
 * clients and proxies expect: Redis 6 puts the line of the script before that.
 */
export const PRIMARY_ONLY =
  `local write = holder and redis.pcall("RENAMENX", lock, lock) or
  redis.pcall("DEL", lock)
local refusal = type(write) == "table" and
  (string.match(write.err, "READONLY.*") or string.match(write.err, "NOREPLICAS.*") or
  string.match(write.err, "MISCONF.*") or string.match(write.err, "ERR ${NOT_LOCAL}.*"))
if refusal then return {err = refusal} end
`;
