/** Leases can still be changed when Redis refuses the usual script. */
import { assertEquals } from "@std/assert";

import type { RedisAdapter } from "../../../../src/backends/redis/clients/adapter.ts";
import { createCommandAdapter } from "../../../../src/backends/redis/clients/command.ts";
import {
  extendLeases,
  shortenLease,
} from "../../../../src/backends/redis/leases.ts";
import { generateOwner } from "../../../../src/core/common/owners.ts";
import { testInFakeTime } from "../../../support/time/fake_time.ts";
import { test } from "../../../support/test.ts";

testInFakeTime(
  "the only holder of a permit can renew it while a migrating slot makes the client time out",
  async () => {
    const port = createCommandAdapter(([, , count]) =>
      count === "1"
        ? Promise.resolve([1])
        : Promise.reject(new Error("timed out"))
    );
    const cluster = { ...port, isCluster: true };
    const owner = generateOwner(undefined, undefined, false, 2);
    const claim = { key: "k", owner, ttlMs: 9_000 };
    assertEquals(await extendLeases(cluster, [claim], "exactly"), [
      "done",
    ]);
  },
);

const NO_TIME = [
  "ERR The user executing the script can't run this command or subcommand",
  "ERR ACL failure in script: User u has no permissions to run the 'time' command",
  "ERR This Valkey command is not allowed from script",
  // After `rename-command`.
  "ERR Unknown Redis command called from script",
  "ERR Unknown command called from script",
];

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
      await shortenLease(port, claim, Promise.resolve(false)),
      { verdict: "done", leftMs: 500 },
    );
    assertEquals(sent.at(-1), ["me", "500"]);
  });
}
