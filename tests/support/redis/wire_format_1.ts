/**
 * Wire format 1 as version 0.1 speaks it: recorded from two processes of commit
 * 6e51853 and the server between them. Not to be changed: what processes of that
 * version send can't be either.
 */

/** What both of its scripts for the queue begin with. */
const QUEUE = `local function call(inbox, message)
  local channel = "lock:inbox:" .. inbox
  local heard = redis.pcall("PUBLISH", channel, message)
  if type(heard) ~= "table" then return heard end
  redis.pcall("SET", channel, "", "PX", 1)
  redis.pcall("DEL", channel)
  return false
end
local function hint(line, lease)
  if not lease or tonumber(lease) >= 1200 then return end
  local head = redis.pcall("ZRANGE", line, 0, 0)[1]
  local owner = head and string.match(head, "^%d+ %d+ (.*)$")
  local inbox = owner and string.match(owner, "^%x+@(%x+%*?)")
  if inbox then call(inbox, "look " .. owner) end
end
local time = redis.call("TIME")
local now = time[1] * 1000000 + time[2]
local at = time[1] .. " " .. time[2]
local function give(lock, fence, member, most)
  local ttl, tokens, owner = string.match(member, "^(%d+) (%d+) (.*)$")
  local lease = tonumber(ttl) > most and most or ttl
  local token = "-"
  if tokens ~= "0" then
    local last = tonumber(redis.call("GET", fence) or 0)
    token = string.format("%.0f", math.max(last + 1, now))
    last = string.format("%.0f", token + tokens - 1)
    redis.call("SET", fence, last, "PX", 86400000)
  end
  redis.call("SET", lock, owner, "PX", lease)
  return owner, lease, token
end
local function drawn(fence, tokens)
  local last = redis.call("GET", fence)
  if not last then
    last = string.format("%.0f", now + tokens - 1)
    redis.call("SET", fence, last, "PX", 86400000)
  end
  return string.format("%.0f", last - tokens + 1)
end
local function queue(line, member, ticket)
  local score = string.format("%.0f", ticket or now)
  local isNew = redis.call("ZADD", line, "NX", score, member) == 1
  redis.call("PEXPIRE", line, 10000)
  if ticket or not isNew then
    score = redis.call("ZSCORE", line, member)
    return score, redis.call("ZRANK", line, member) + 1, isNew
  end
  local size = redis.call("ZCARD", line)
  if size > 1 and redis.call("ZCOUNT", line, score, "+inf") > 1 then
    local last = redis.call("ZRANGE", line, -1, -1, "WITHSCORES")[2]
    score = string.format("%.0f", last + 1)
    redis.call("ZADD", line, score, member)
  end
  return score, size
end
local function handOver(lock, line, fence, mine, last)
  while true do
    local head = redis.call("ZPOPMIN", line)[1] or last
    if not head then
      redis.call("DEL", lock)
      return
    end
    local owner, lease, token = give(lock, fence, head, 2000)
    if head == last then return lease, owner, lease, token, true end
    local inbox = string.match(owner, "^%x+@(%x+%*?)")
    if not inbox then return lease end
    if inbox == mine then return lease, owner, lease, token end
    local turn = lease .. " " .. at .. " " .. token .. " " .. owner
    local heard = 1
    if string.sub(inbox, -1) == "*" then
      heard = redis.pcall("PUBSUB", "NUMSUB", "lock:inbox:" .. inbox)[2] or 1
    end
    if heard > 0 then heard = call(inbox, "turn " .. turn) end
    if not heard then return lease end
    if heard > 0 then return lease, owner, "+", "-" end
  end
end
`;

/** Enqueues requests. Keys: lock, queue and fence of each; arguments: two that are
 * empty here, and of each its member and its ticket. */
export const ENQUEUE = `local isPassing = ARGV[1]
local inbox = ARGV[2]
local first = redis.pcall("GET", KEYS[1])
if not first and #KEYS == 3 and inbox == "" and
  redis.call("EXISTS", KEYS[2]) == 0 then
  local ttl, owner = string.match(ARGV[3], "^(%d+) 0 (.*)$")
  if ttl then
    redis.call("SET", KEYS[1], owner, "PX", ttl)
    return {"1 " .. ttl .. " 0 0 -"}
  end
end
${QUEUE}local function rename(lock, line, member, holder, terms)
  local ticket, former = string.match(terms, "^(%d+) (.*)$")
  local head, owner = string.match(member, "^(%d+ %d+ )(.*)$")
  redis.call("ZREM", line, head .. former)
  if holder == former then
    local left = redis.call("PTTL", lock)
    redis.call("SET", lock, owner, "PX", math.max(1, left))
    holder = owner
  end
  return tonumber(ticket), holder
end
local answers = {}
for i = 1, #KEYS / 3 do
  local lock, line, fence = KEYS[3 * i - 2], KEYS[3 * i - 1], KEYS[3 * i]
  local member, terms = ARGV[2 * i + 1], ARGV[2 * i + 2]
  local ticket, holder = tonumber(terms), first
  if i > 1 then holder = redis.pcall("GET", lock) end
  if not ticket and terms ~= "" then
    ticket, holder = rename(lock, line, member, holder, terms)
  end
  local answer = type(holder) == "table" and "-1 " .. holder.err
  if not holder then
    local head = redis.call("ZRANGE", line, 0, 0)[1]
    if head == member then
      redis.call("ZREM", line, member)
    elseif head then
      if isPassing == "" then queue(line, member, ticket) end
      hint(line, handOver(lock, line, fence))
      holder = redis.call("GET", lock)
    end
    if not holder then
      local _, lease, token = give(lock, fence, member, math.huge)
      if head then hint(line, lease) end
      answer = "1 " .. lease .. " " .. at .. " " .. token
    end
  end
  if not answer then
    local left = redis.call("PTTL", lock)
    local tokens, owner = string.match(member, "^%d+ (%d+) (.*)$")
    if holder == owner then
      local token = tokens ~= "0" and drawn(fence, tokens) or "-"
      redis.call("ZREM", line, member)
      answer = "1 " .. left .. " " .. at .. " " .. token
    elseif isPassing ~= "" then
      answer = "0 " .. left .. " " .. at .. " -"
    else
      local ticket, place, isAnew = queue(line, member, ticket)
      local kind = string.byte(holder, 33) == 64 and 0 or 1
      if isAnew then kind = kind + 2 end
      answer = table.concat({0, left, at, ticket, place, kind}, " ")
    end
  end
  answers[i] = answer
end
if inbox ~= "" then
  local heard = redis.pcall("PUBLISH", "lock:inbox:" .. inbox, "test")
  answers[#answers + 1] = "test " .. (type(heard) == "table" and -1 or heard)
end
return answers`;

/** Releases a lock to the next. Keys: lock, queue, fence; arguments: the owner,
 * the inbox of the process, and two that are empty here. */
export const RELEASE = `local lock = KEYS[1]
local line = KEYS[2]
local fence = KEYS[3]
local owner = ARGV[1]
local mine = ARGV[2]
local next = ARGV[3]
local leaving = ARGV[4]
if leaving ~= "" then redis.call("ZREM", line, leaving) end
local holder = redis.call("GET", lock)
if holder ~= owner then return holder and "-1" or "0" end
${QUEUE}local wanted = next ~= "" and next or nil
local left, called, lease, token, isLast =
  handOver(lock, line, fence, mine, wanted)
local place = " - 0 0 "
if wanted and not isLast then
  local ticket, nth = queue(line, next)
  place = " " .. ticket .. " " .. nth .. " 0 "
end
local answer = "1 " .. (left or -2) .. " " .. at .. place
if not called then return answer .. "-" end
return answer .. lease .. " " .. at .. " " .. token .. " " .. called`;

/** Releases the lock of a quorum's member. Keys: lock, queue and watchers; one
 * argument: the owner. */
export const RELEASE_MEMBER = `local lock = KEYS[1]
local line = KEYS[2]
local watch = KEYS[3]
local owner = ARGV[1]
local holder = redis.call("GET", lock)
if holder ~= owner then return holder and -1 or 0 end
if redis.call("EXISTS", line, watch) == 0 then
  return redis.call("DEL", lock)
end
if redis.call("EXISTS", line) == 1 then return 2 end
local function call(inbox, message)
  local channel = "lock:inbox:" .. inbox
  local heard = redis.pcall("PUBLISH", channel, message)
  if type(heard) ~= "table" then return heard end
  redis.pcall("SET", channel, "", "PX", 1)
  redis.pcall("DEL", channel)
  return false
end
local function tell(lock, watch)
  while true do
    local head = redis.call("ZPOPMIN", watch)[1]
    if not head then return redis.call("DEL", lock) end
    redis.call("SET", lock, "next " .. head, "PX", 200)
    local inbox, name = string.match(head, "^(%S+) (.*)$")
    local heard = call(inbox, "free " .. name)
    if not heard or heard > 0 or string.sub(inbox, -1) == "*" then return 1 end
  end
end
return tell(lock, watch)`;
