/** What the parsers make of messages that are cut off, changed, or none of ours. */
import { assert, assertEquals, assertNotMatch } from "@std/assert";

import { LockBackendError, once } from "@dreamer/utils/lock";
import { RedisBackend } from "../../../src/backends/redis/backend.ts";
import { toNotification } from "../../../src/backends/postgres/queue.ts";
import { toMessage } from "../../../src/backends/redis/scripts/queue_replies.ts";
import type { RedisAdapter } from "../../../src/backends/redis/clients/adapter.ts";
import { everything } from "../../../src/connect.ts";
import {
  drawOwner,
  drewToken,
  isOurs,
  labelOf,
  permitsOf,
} from "../../../src/core/common/owners.ts";
import { leaseDigits, leaseIn } from "../../../src/core/common/owner_lease.ts";
import { often, pick, spoil, spoilText } from "../../support/spoil.ts";
import { test } from "../../support/test.ts";

const OWNER = "5752d993abb0e548f2112c3762a76749@f39c4d5db88d1635#&3:worker 7";

often("an owner tells what it was drawn with", (random) => {
  const label = pick(
    [undefined, "", "a:b", "&9", "#", "line\nend", "ü"],
    random,
  );
  const inbox = pick(
    [undefined, "f39c4d5db88d1635", "f39c4d5db88d1635*"],
    random,
  );
  const isFenced = random() < 0.5;
  const permits = pick([0, 1, 3, 1_000, Infinity], random);
  const ttlMs = pick([1, 20_000, 10 ** 9], random);
  const lease = leaseDigits(ttlMs, isFenced);
  const owner = drawOwner(label, inbox, isFenced, permits, lease);
  assert(isOurs(owner));
  const told = lease === ""
    ? undefined
    : { leaseMs: ttlMs, autoExtend: isFenced };
  assertEquals(leaseIn(owner), told);
  assertEquals(
    [labelOf(owner), drewToken(owner), permitsOf(owner)],
    [label, isFenced, permits],
  );
});

often(
  "a spoilt owner has a label or none, and a number of permits",
  (random) => {
    const owner = spoilText(OWNER, random);
    assert(["string", "undefined"].includes(typeof labelOf(owner)));
    assert(permitsOf(owner) >= 0, `${permitsOf(owner)} permits`);
    if (!isOurs(owner)) {
      assertEquals([labelOf(owner), drewToken(owner), permitsOf(owner)], [
        undefined,
        false,
        0,
      ]);
    }
  },
);

often("a spoilt notification is ignored, or has all its numbers", (random) => {
  const token = pick(["-", "1797829945725772"], random);
  const grant = `turn 20000 1797829945 725772 ${token} ${OWNER}`;
  const text = pick([grant, `end ${OWNER}`, `look ${OWNER}`], random);
  assertEquals(toMessage(text)?.owner, OWNER);
  const message = toMessage(spoilText(text, random));
  if (message !== undefined) assertSound(message);
  const ofPostgres = `turn 20000 1797829945725.772 ${token} ${OWNER}`;
  assertEquals(toNotification(ofPostgres)?.owner, OWNER);
  assertSound(toNotification(spoilText(ofPostgres, random)) ?? {});
});

/** Every number is one, and no text is missing. */
function assertSound(value: unknown, path = "it"): void {
  if (typeof value === "number") {
    assert(!Number.isNaN(value), `${path} is no number`);
  } else if (typeof value === "object" && value !== null) {
    for (const [name, part] of Object.entries(value)) {
      assertSound(part, `${path}.${name}`);
    }
  }
  if (/owner$/.test(path) && value !== undefined) {
    assertEquals(typeof value, "string", path);
  }
}

const key = "lock:report";
const hold = { key, owner: OWNER };
const claim = { ...hold, ttlMs: 20_000 };
const request = { ...claim, fencing: true };
const plain = { ...claim, owner: drawOwner() };
const POSITION = "0 5000 1797829945 725772 1797829945725772 3 1";
const ID = "5752d993abb0e548f2112c3762a76749";

type Operation = (backend: RedisBackend) => Promise<unknown>;

/** What a server answers to what is asked of it. */
const REPLIES: readonly [name: string, ask: Operation, replies: unknown[]][] = [
  ["tryAcquire", (it) => it.tryAcquire(plain), [
    [1, 0, plain.owner],
    [0, 5_000, plain.owner],
  ]],
  ["tryAcquireFenced", (it) => it.tryAcquireFenced(plain), [
    [1, "1797829945725772"],
    [0, 5_000],
  ]],
  ["tryAcquireShared", (it) => it.tryAcquireShared(claim, true), [
    ["1 20000 1797829945725772"],
    [POSITION],
  ]],
  ["tryAcquireAll", (it) => it.tryAcquireAll!([plain, claim], true), [
    [1, ["-", "1797829945725772"]],
    [0, 5_000, 2],
  ]],
  ["extend", async (it) => {
    const verdicts = await it.extend([plain, claim]);
    for (const one of verdicts) if (one instanceof Error) throw one;
    return verdicts;
  }, [[1, 1], [0, -1]]],
  ["inquire", (it) => it.inquire(hold), [[1, 5_000], [0, -2]]],
  ["rename", (it) => it.rename(hold, OWNER), [1, 0, -1]],
  ["release", (it) => it.release(plain), [1, 0, -1]],
  ["release of several", (it) => it.release(hold), [
    [1, ""],
    [1, "", `turn 20000 1797829945 725772 - ${OWNER}`],
  ]],
  ["enqueue", async (it) => {
    const answers = await it.queue!.enqueue([request, request]);
    assertEquals(answers.length, 2);
    for (const one of answers) {
      if (one instanceof Error) throw one;
      assert(one !== undefined);
    }
    return answers;
  }, [[POSITION, "1 20000 7"], ["2 20000 -", POSITION]]],
  ["release to the next", (it) => it.queue!.release(plain, request), [
    [1, POSITION],
    [1, "1 20000 -"],
  ]],
  ["inspect", (it) => it.inspect!(key), [
    [[
      `=${OWNER}`,
      ...[5_000, "1797829945725772", "1797829945", "725772", 1],
      ...[[`20000 1 ${OWNER}`, "1797829945725772"], null, -2, [], []],
    ]],
    [[
      ...[`=${"0".repeat(32)}@&`, 5_000, null, "1797829945", "725772", 0],
      ...[[], `${ID} 100 5`, 3_000, [OWNER, "1797829949000"]],
      [OWNER, "1797829940000"],
    ]],
  ]],
  ["forceRelease", (it) => it.forceRelease!(key), [[1, []]]],
  ["raiseFence", (it) => it.raiseFence!(hold, 7), [1, 0]],
  [
    "writeFenced",
    (it) => it.writeFenced!({ key, value: "5", fencingToken: 7 }),
    [1, 0],
  ],
  ["results.read", (it) => it.results!.read(key), [
    [`${ID} 100 {"a":1}`, 3_000],
    [null, -2],
    [`${ID} - `, 3_000],
  ]],
  ["results.forget", (it) => it.results!.forget(key), [
    [`${ID} 100 {"a":1}`, 3_000],
  ]],
  ["debouncer.join", (it) => it.debouncer!.join(key, 50), ["1797829945725772"]],
  [
    "debouncer.ask",
    (it) =>
      it.debouncer!.ask({ key, number: 7, waitMs: 50, nextMs: undefined }),
    [
      [1],
      [2, 30],
    ],
  ],
];

/** A backend whose server gives this reply, and is itself afterwards. */
async function backendThat(reply: unknown): Promise<RedisBackend> {
  let isAsked = false;
  const port: RedisAdapter = {
    setIfAbsent: () => Promise.resolve("OK"),
    eval(lua) {
      if (isAsked) {
        isAsked = false;
        return Promise.resolve(reply);
      }
      const isCheck = lua.includes("mayLackReplicas");
      return Promise.resolve(
        isCheck ? ["heeded"] : lua.includes("admit") ? [1, ""] : 1,
      );
    },
  };
  const backend = new RedisBackend(port);
  backend.add(everything);
  await backend.queue!.prepare(key);
  isAsked = true;
  return backend;
}

for (const [name, ask, replies] of REPLIES) {
  test(`${name} understands its replies`, async () => {
    for (const reply of replies) {
      assertSound(await ask(await backendThat(reply)));
    }
  });
  often(`${name} refuses a spoilt reply, or understands it`, async (random) => {
    const reply = spoil(pick(replies, random), random);
    let result: unknown;
    try {
      result = await ask(await backendThat(reply));
    } catch (error) {
      const shown = `${JSON.stringify(reply)}: ${error}`;
      assert(error instanceof LockBackendError, shown);
      assertNotMatch(error.message, /no answer|Error/, shown);
      return;
    }
    assertSound(result, JSON.stringify(reply));
  });
}

often(
  "once() returns a stored result, or says that it is spoilt",
  async (random) => {
    const text = spoilText('{"price":[3,"€"]}', random);
    const backend = await backendThat([`${ID} 100 ${text}`, 3_000]);
    try {
      assertSound(await once(backend, key, () => "run again"));
    } catch (error) {
      assert(error instanceof LockBackendError, String(error));
      assertEquals(
        error.message,
        `Cannot read the result of "${key}": it is not JSON`,
      );
    }
  },
);
