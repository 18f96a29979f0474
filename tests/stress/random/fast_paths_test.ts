/**
 * The scripts of the wait queue have fast paths, which handle the common cases with fewer commands.
 * Starting from random states, a fast path must produce the same keys, replies and messages as the
 * general path.
 */
import { assert, assertEquals } from "@std/assert";

import {
  ENQUEUE,
  ENQUEUE_FAST_PATHS,
  RELEASE_FAST_PATHS,
  RELEASE_TO_NEXT,
} from "../../../src/backends/redis/lua/queue_scripts.ts";
import { SEVERAL_HOLDERS } from "../../../src/core/common/owners.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { seededRandom } from "../../support/random.ts";

const SCHEDULES = 3_000;
/** The schedules of one test. All of them together could exceed its limit on a busy machine. */
const BATCH_SIZE = 200;
/**
 * The simulated time at which each schedule starts. Each step adds a second to `TIME`. With 42 ms,
 * the scripts have to pad the microseconds with a zero.
 */
const START_MS = Date.UTC(2030, 0, 1) + 42;
/**
 * Expiries are multiplied by this factor, and `PTTL` is divided by it. The real time that passes
 * during a script, as it does on some servers, is then too short to change a result.
 */
const EXPIRY_SCALE = 1_000_000;

const server = useRedis();

const functions = (
  enqueue: string,
  release: string,
) => `{enqueue = function(KEYS, ARGV) ${enqueue} end,
  release = function(KEYS, ARGV) ${release} end}`;

/**
 * Runs a schedule twice: with the complete scripts on the first four keys, and without their fast
 * paths on the other four. Both runs see the same clock. An inbox with `dead` in its name has no
 * subscriber.
 *
 * Returns the number of steps in which a fast path saved commands. If the outcomes of a step
 * differ, it also returns that step and both outcomes.
 */
const COMPARE = `local server, schedule = redis, cjson.decode(ARGV[1])
local step, calls, messages
local function scaled(ms) return string.format("%.0f", ms * ${EXPIRY_SCALE}) end
local function execute(command, key, ...)
  local args = {...}
  if command == "PTTL" then
    local left = server.call("PTTL", key)
    return left < 0 and left or math.ceil(left / ${EXPIRY_SCALE})
  elseif command == "PEXPIREAT" then
    command, args[1] = "PEXPIRE", scaled(args[1] - ${START_MS})
  elseif command == "PEXPIRE" then args[1] = scaled(args[1])
  elseif command == "SET" and args[2] == "PX" then args[3] = scaled(args[3])
  end
  return server.call(command, key, unpack(args))
end
local function call(command, key, ...)
  calls = calls + 1
  if command == "TIME" then
    local ms = ${START_MS} + 1000 * step[1]
    return {tostring(math.floor(ms / 1000)), tostring(ms % 1000 * 1000)}
  end
  local channel = command == "PUBSUB" and ... or key
  if not string.find(channel, "^lock:inbox:") then
    return execute(command, key, ...)
  end
  local heard = string.find(channel, "dead") and 0 or 1
  if command == "PUBSUB" then return {channel, heard} end
  if command == "PUBLISH" and not schedule.mayPublish then
    return {err = "NOPERM"}
  end
  messages[#messages + 1] = {command, key, ...}
  return heard
end
local redis = {call = call, pcall = call}
local whole = ${functions(ENQUEUE.lua, RELEASE_TO_NEXT.lua)}
local general = ${
  functions(
    ENQUEUE.lua.replace(ENQUEUE_FAST_PATHS, ""),
    RELEASE_TO_NEXT.lua.replace(RELEASE_FAST_PATHS, ""),
  )
}
local function run(scripts, lock, queue, fence, holders)
  calls, messages = 0, {}
  local args = {unpack(step, 3)}
  if args[1] == "holder" then args[1] = server.call("GET", lock) or "" end
  local reply = scripts[step[2]]({lock, queue, fence, holders}, args)
  if type(reply) ~= "table" then reply = {reply, ""} end
  local needed = calls
  return cjson.encode({
    reply, messages, server.call("GET", lock), call("PTTL", lock),
    server.call("ZRANGE", queue, 0, -1, "WITHSCORES"), call("PTTL", queue),
    server.call("ZRANGE", lock .. ":asked", 0, -1, "WITHSCORES"),
    server.call("GET", fence), call("PTTL", fence),
    server.call("ZRANGE", holders, 0, -1, "WITHSCORES"), call("PTTL", holders)
  }), needed
end
server.call("FLUSHDB")
for _, command in ipairs(schedule.setup) do
  for first = 0, 4, 4 do
    execute(command[1], KEYS[first + command[2]], unpack(command, 3))
  end
end
local saved = 0
for i, each in ipairs(schedule.steps) do
  step = each
  local outcome, few = run(whole, unpack(KEYS, 1, 4))
  local expected, many = run(general, unpack(KEYS, 5, 8))
  if outcome ~= expected then return {saved, i, outcome, expected} end
  if few < many then saved = saved + 1 end
end
return {saved}`;

const KEYS = ["a", "b"].flatMap((key) =>
  ["", ":line", ":fence", ":holders"].map((end) => key + end)
);
const INBOXES = ["aa", "aa", "bb", "dead", "", "cc*", "dead*"];
const LABELS = ["", "", ":", ":a&b", ":#*", ':"\n', ":1 0 a@b", ":ü%d"];
const OTHERS = ["1", "a session", "f".repeat(32), "f&".repeat(40)];

/** Returns a random initial state, and the script calls to make from that state. */
function scheduleOf(seed: number) {
  const random = seededRandom(seed);
  const pick = <T>(from: readonly T[]) =>
    from[Math.floor(random() * from.length)];
  const hex = () =>
    Math.floor(random() * 2 ** 32).toString(16).padStart(8, "0");
  const isPlain = random() < 0.4;
  const members = Array.from({ length: 6 }, () => {
    const isFenced = !isPlain && random() < 0.2;
    const sharing = isPlain ? "" : pick(["", "", "&", "&2"]);
    const owner = `${hex()}${hex()}${hex()}${hex()}@${pick(INBOXES)}` +
      `${isFenced ? "#" : ""}${sharing}${pick(LABELS)}`;
    return `${pick([10_000, 30_000])} ${isFenced ? 1 : 0} ${owner}`;
  });
  const owners = members.map((member) => member.replace(/^\d+ \d /, ""));
  const now = START_MS;
  const setup: (string | number)[][] = [];
  const holder = pick([
    undefined,
    owners[0],
    owners[0],
    pick(OTHERS),
    SEVERAL_HOLDERS,
  ]);
  if (holder !== undefined) {
    setup.push(["SET", 1, holder, ...random() < 0.2 ? [] : ["PX", 20_000]]);
  }
  if (holder === SEVERAL_HOLDERS) {
    setup.push(["ZADD", 4, now + 20_000, owners[0], now - 20_000, owners[1]]);
    setup.push(["PEXPIRE", 4, 20_000]);
  }
  for (const member of members.slice(2, 2 + pick([0, 0, 1, 2, 3]))) {
    // A time in the future stands for a waiter that arrived before the clock was set back.
    const at = now + pick([-9_000, -9_000, -8_000, -500, 500, 60_000]);
    setup.push(["ZADD", 2, `${at}000`, member], ["PEXPIRE", 2, 9_000]);
  }
  const steps = Array.from({ length: 5 }, (_, i) =>
    random() < 0.5
      ? [
        ...[i, "enqueue", pick(members)],
        pick(["", "", "", "-", `${now - 8_500}000`]),
        random() < 0.9 ? "" : pick(members),
      ]
      : [
        ...[i, "release", random() < 0.8 ? "holder" : pick(owners)],
        pick(["", "aa"]),
        random() < 0.8 ? "" : pick(members),
        random() < 0.9 ? "" : pick(members),
      ]);
  return { setup, steps, mayPublish: random() < 0.9 };
}

/** Checks one schedule, and returns how many of its steps took a fast path. */
async function check(sha: string, seed: number): Promise<number> {
  const schedule = JSON.stringify(scheduleOf(seed));
  const reply = await server.command("EVALSHA", sha, 8, ...KEYS, schedule);
  const [count, step, outcome, expected] = reply as [number, ...unknown[]];
  assertEquals(outcome, expected, `seed ${seed}, step ${step}: ${schedule}`);
  return count;
}

for (let first = 1; first <= SCHEDULES; first += BATCH_SIZE) {
  const last = first + BATCH_SIZE - 1;
  test(`the fast paths of the queue scripts have the same effect as the general path (seeds ${first} to ${last})`, async () => {
    const sha = String(await server.command("SCRIPT", "LOAD", COMPARE));
    // Pipeline the schedules, because each round trip is slow on a busy machine.
    const counts = await Promise.all(
      Array.from({ length: BATCH_SIZE }, (_, i) => check(sha, first + i)),
    );
    const saved = counts.reduce((sum, count) => sum + count);
    assert(saved > BATCH_SIZE / 2, `only ${saved} steps took a fast path`);
  });
}
