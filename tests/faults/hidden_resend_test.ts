/** A wrapper hides that its client has sent a granted request again, to a former primary. */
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
import { until } from "../support/until.ts";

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
  test(`${name}: a grant is removed if its copy gets READONLY`, async () => {
    await using server = await startRedis();
    let hasMoved = false;
    const on = wrap(async (words) => {
      const reply = await server.command(...words);
      if (hasMoved || !words.includes("k")) return reply;
      hasMoved = true;
      await server.command("REPLICAOF", server.host, await freePort());
      return await server.command(...words);
    });
    await withLock(on, "first", () => {});
    // By another client, as only the first failure of each is cleaned up after.
    const other = redis(wrap((words) => server.command(...words)));
    const chosen = () => new DistributedLock(other, "kept", "me", 600);
    await chosen().acquire();
    await assertRejects(
      () => acquireLock(on, "k", { ttl: 600 }),
      LockBackendError,
      "READONLY",
    );
    await assertRejects(() => chosen().acquire(), LockBackendError, "READONLY");
    assertEquals(await server.command("EXISTS", "k"), 1);
    await server.command("REPLICAOF", "NO", "ONE");
    await until("it is free", async () => !await server.command("EXISTS", "k"));
    await other.discarded!();
    assertEquals(await server.command("GET", "kept"), "me");
  }, { allowTimers: "late copies are looked for" });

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
    { allowTimers: "late copies are looked for" },
  );
}
