/** `runIdempotent()` has the keys, fingerprints, stored bytes and messages that 2.1.0 had. */
import { assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";

import { once } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { neverCalled } from "../../support/errors.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

/** What 2.1.0 did for each sample. Never compute these values again with a later version. */
const RELEASED: {
  entries: Record<string, [key: string, entry: string]>;
  messages: Record<string, string>;
} = JSON.parse(
  readFileSync(new URL("stored_results.json", import.meta.url), "utf8"),
);

/** Each entry starts with the random id of its run. */
const RUN_ID = "3e1a6f9044cd2419338ae2baa477674e";

interface Sample {
  readonly caller?: string | number | bigint;
  readonly key?: string | number;
  readonly payload?: unknown;
  readonly result?: unknown;
}

const SAMPLES: Record<string, Sample> = {
  "nothing": {},
  "ASCII": { payload: { cents: 30, to: ["bob"] }, result: { id: 7, ok: true } },
  "Latin-1": { caller: "Zoë", key: "clé", payload: "é", result: "café" },
  "the edge of ASCII": { key: "~\x7f", payload: "\x80", result: "\x7f\x80" },
  "other scripts": {
    caller: "安😀",
    key: "€",
    payload: ["😀"],
    result: ["30 €"],
  },
  "half a surrogate pair": { payload: "\ud83d", result: "\ud83d" },
  "a byte order mark": { payload: "\ufeff", result: "\ufeffpaid" },
  "numbers": { caller: 2n ** 64n, key: 8812, payload: -0.5, result: 1e21 },
  "null": { payload: null, result: null },
  "empty texts": { payload: "", result: "" },
  "characters to escape": { key: 'a:b #%"', payload: '"\\', result: '"\n' },
  "a long key": { key: "k".repeat(256) },
  "a long payload": { payload: "é".repeat(70_000) },
  "a date in the payload": { payload: { at: new Date(0), gone: undefined } },
};

const circular: Record<string, unknown> = {};
circular.list = [1, circular];

const runWith = (options: object, work: unknown = () => {}) =>
  runIdempotent(memory(), work as never, {
    caller: "ann",
    key: "k",
    ...options,
  });
const onceWith = (options: object, result?: unknown) =>
  once<unknown>(memory(), "k", () => result, { keep: 0, ...options });

const MISTAKES: Record<string, () => Promise<unknown>> = {
  "work": () => runWith({}, "a secret"),
  "onError": () => runWith({ onError: "a secret" }),
  "waitUntil": () => runWith({ waitUntil: 1, onError: 2 }),
  "waitMs": () => runWith({ waitMs: -1 }),
  "a map in the payload": () => runWith({ payload: [new Map()] }),
  "a bigint in the payload": () => runWith({ payload: { id: 1n } }),
  "half a surrogate pair in the caller": () => runWith({ caller: "\ud83d" }),
  "keep and keepMs": () => onceWith({ keep: () => 1, keepMs: 1 }),
  "a function in stale": () => onceWith({ stale: () => 1 }),
  "a negative staleMs": () => onceWith({ staleMs: -1 }),
  "a date in the result": () => onceWith({}, { a: [0, { "7": new Date(0) }] }),
  "a hole in the result": () => onceWith({}, [[1], [undefined]]),
  "NaN as the result": () => onceWith({}, NaN),
  "a circular result": () => onceWith({}, circular),
};

function optionsOf({ caller = "ann", key = "k", payload }: Sample) {
  return { caller, key, payload, onError: neverCalled };
}

test("new entries are the same as those of 2.1.0", async () => {
  await using server = await startRedis();
  const client = (args: string[]) => server.command(...args);
  const entries: Record<string, unknown> = {};
  for (const [name, sample] of Object.entries(SAMPLES)) {
    await server.command("FLUSHALL");
    await runIdempotent<unknown>(
      client,
      () => sample.result,
      // An entry records its spare time, which follows from the ttl. This was the default then.
      { ...optionsOf(sample), ttl: 30 },
    );
    const [key] = await server.command("KEYS", "*:result") as string[];
    const entry = String(await server.command("GET", key));
    entries[name] = [key, entry.slice(RUN_ID.length + 1)];
  }
  assertEquals(entries, RELEASED.entries);
});

test("the entries of 2.1.0 are replayed", async () => {
  await using server = await startRedis();
  const client = (args: string[]) => server.command(...args);
  for (const [name, sample] of Object.entries(SAMPLES)) {
    const [key, entry] = RELEASED.entries[name];
    await server.command("SET", key, `${RUN_ID} ${entry}`, "EX", 86_400);
    const result = await runIdempotent<unknown>(
      client,
      neverCalled,
      optionsOf(sample),
    );
    assertEquals(result, sample.result, name);
  }
});

test("mistakes get the same messages as in 2.1.0", async () => {
  const messages: Record<string, string> = {};
  for (const [name, call] of Object.entries(MISTAKES)) {
    messages[name] = await call().then(() => "no error", String);
  }
  assertEquals(messages, RELEASED.messages);
});
