/** A wrapper hides whether its client sends commands again. A refusal leads to no clean-up. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  LockBackendError,
  redis,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { freePort } from "../support/ports.ts";
import { startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";

type Send = (words: (string | number)[]) => Promise<unknown>;

const wrappers = {
  "a function": (send: Send) => send,
  "four methods"(send: Send) {
    const [set, get, del, run] = ["SET", "GET", "DEL", "EVAL"].map(
      (name) => (...args: (string | number)[]) => send([name, ...args]),
    );
    return { set, get, del, eval: run };
  },
};

for (const [name, wrap] of Object.entries(wrappers)) {
  test(`${name}: a chosen owner keeps its lock if an attempt gets READONLY`, async () => {
    await using server = await startRedis();
    const on = redis(wrap((words) => server.command(...words)));
    const chosen = () => new DistributedLock(on, "kept", "me", 600);
    await chosen().acquire();
    await server.command("REPLICAOF", server.host, await freePort());
    await assertRejects(() => chosen().acquire(), LockBackendError, "READONLY");
    await server.command("REPLICAOF", "NO", "ONE");
    await on.discarded!();
    assertEquals(await server.command("GET", "kept"), "me");
  });

  test(
    `${name}: an outage does not cost a clean-up for each call`,
    async () => {
      await using server = await startRedis();
      let sent = 0;
      const open = () =>
        wrap((words) => {
          if (words.includes("later")) sent++;
          return server.command(...words);
        });
      const on = open();
      await withLock(on, "first", () => {});
      await server.command("REPLICAOF", server.host, await freePort());
      await assertRejects(() => acquireLock(on, "k"), LockBackendError);
      for (const each of [on, open()]) {
        sent = 0;
        await assertRejects(() => acquireLock(each, "later"), LockBackendError);
        assert(sent <= 1, `${sent} commands`);
      }
      await server.command("REPLICAOF", "NO", "ONE");
      await releaseAll(on);
    },
  );
}
