/** The adapters escape a client's key prefix when they scan. */
import { assertEquals } from "@std/assert";

import { listLocks } from "@dreamer/utils/lock";
import { test } from "../../support/test.ts";

test("glob characters in a client's key prefix are escaped in a pattern", async () => {
  const keyPrefix = "a*[1]?\\:";
  const patterns: string[] = [];
  const never = () => Promise.reject(new Error("not asked"));
  const ioredis = {
    call: never,
    set: never,
    eval: never,
    evalsha: never,
    options: { keyPrefix },
    scan: (_cursor: string, _match: string, pattern: string) => {
      patterns.push(pattern);
      return Promise.resolve(["0", []]);
    },
  };
  const nodeRedis = {
    isOpen: true,
    set: never,
    eval: never,
    evalSha: never,
    _keyPrefix: keyPrefix,
    scan: (_cursor: string, { MATCH }: { MATCH: string }) => {
      patterns.push(MATCH);
      return Promise.resolve({ cursor: "0", keys: [] });
    },
  };
  for (const client of [ioredis, nodeRedis]) {
    for await (const { key } of listLocks(client, "lock:*")) {
      throw new Error(`found: ${key}`);
    }
  }
  const expected = "a\\*\\[1\\]\\?\\\\:lock:*";
  assertEquals(patterns, [expected, expected]);
});
