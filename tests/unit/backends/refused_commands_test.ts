/** A missing right means the same, whichever version of a server tells of it. */
import { assertEquals, assertStringIncludes } from "@std/assert";

import { failure } from "../../../src/backends/redis/commands/failure.ts";
import { shorten } from "../../../src/backends/redis/leases.ts";
import type { RedisAdapter } from "../../../src/backends/redis/clients/adapter.ts";
import { test } from "../../support/test.ts";

/** As Redis 7.0.15, Redis 8.8 and Valkey 9.1 answer. */
const NO_KEY = [
  "NOPERM this user has no permissions to access one of the keys used as arguments",
  "NOPERM No permissions to access a key",
  "ERR The user executing the script can't access at least one of the keys",
  "ERR ACL failure in script: No permissions to access a key",
];
const NO_TIME = [
  "ERR The user executing the script can't run this command or subcommand",
  "ERR ACL failure in script: User u has no permissions to run the 'time' command",
  "ERR This Valkey command is not allowed from script",
  // After `rename-command`.
  "ERR Unknown Redis command called from script",
  "ERR Unknown command called from script",
];

for (const text of NO_KEY) {
  test(`the keys are named after "${text}"`, () => {
    const { message } = failure(
      "acquire",
      "k",
      new Error(text),
      {} as RedisAdapter,
    );
    assertStringIncludes(message, 'needs the right to "k" and "{k}:*"');
  });
}

for (const text of NO_TIME) {
  test(`a lease is shortened without TIME after "${text}"`, async () => {
    const sent: (readonly string[])[] = [];
    const port: RedisAdapter = {
      setIfAbsent: () => Promise.reject(new Error("Not used")),
      eval: (_lua, _keys, args) =>
        sent.push(args) === 1
          ? Promise.reject(new Error(text))
          : Promise.resolve([1]),
    };
    const claim = { key: "k", owner: "me", ttlMs: 500 };
    assertEquals(
      await shorten(port, claim, Promise.resolve(false)),
      { verdict: "done", leftMs: 500 },
    );
    assertEquals(sent.at(-1), ["me", "500"]);
  });
}
