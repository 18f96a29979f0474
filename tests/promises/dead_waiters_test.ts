/** Waiters that die without a word, such as serverless functions at their time limit. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type CommandFunction,
  LockBackendError,
} from "@dreamer/utils/lock";
import {
  ENQUEUE,
  RELEASE_TO_NEXT,
} from "../../src/backends/redis/scripts/queue.ts";
import { drawOwner } from "../../src/core/common/owners.ts";
import { clients } from "../support/clients.ts";
import { keysLeft } from "../support/keys_left.ts";
import { redisMissing, startRedis } from "../support/redis_server.ts";
import { test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";

/** The lock "k" has a holder, and so many dead waiters that polled. Their notes end soon. */
async function withDead(count: number, holder = drawOwner()) {
  const server = await startRedis();
  const { command } = server;
  await command("SET", "k", holder, "PX", 60_000);
  const dead = Array.from({ length: count }, () => [1, requestOf()]).flat();
  await command("ZADD", "{k}:line", ...dead);
  await command("ZADD", "{k}:asked", ...dead);
  await command("PEXPIRE", "{k}:asked", 9_000);
  const keys = ["k", "{k}:line", "{k}:fence", "{k}:holders"];
  return Object.assign(server, {
    holder,
    run: ({ lua }: { lua: string }, ...args: string[]) =>
      command("EVAL", lua, keys.length, ...keys, ...args),
    async areNotesKept() {
      const notesMs = Number(await command("PTTL", "{k}:asked"));
      return notesMs > Number(await command("PTTL", "{k}:line"));
    },
  });
}

const requestOf = (inbox?: string) => `60000 0 ${drawOwner(undefined, inbox)}`;

const name = "waiters that have not polled for a while are passed over";
const missing = redisMissing();
if (missing === undefined) {
  test("a writer that died keeps no reader from joining the others", async () => {
    await using server = await startRedis();
    await using client = await clients[0].open(server.url);
    await using dying = await clients[0].open(server.url);
    const first = await acquireLock(client.client, "k", {
      ttl: 60,
      shared: true,
    });
    const writer = acquireLock(dying.client, "k", { ttl: 60, waitMs: 40_000 });
    const isQueued = async () =>
      await server.command("ZCARD", "{k}:line") === 1;
    await until("the writer waits", isQueued);
    await dying.close();
    await assertRejects(() => writer, LockBackendError, "closed");
    await until("the server knows", async () => {
      const channels = await server.command("PUBSUB", "CHANNELS");
      return (channels as string[]).length === 0;
    });
    assert(await isQueued());
    const second = await acquireLock(client.client, "k", {
      ttl: 60,
      shared: true,
    });
    assert(first.isAcquired() && second.isAcquired());
    await second.release();
    await first.release();
  });

  test("nor does one that polled, from the first attempt on", async () => {
    await using server = await withDead(1, `${drawOwner()}&`);
    await using client = await clients[0].open(server.url);
    const reader = await acquireLock(client.client, "k", { shared: true });
    assertEquals(await reader.release(), true);
  });

  test("a short wait keeps the notes of the dead for as long as their queue", async () => {
    await using server = await withDead(1);
    const request = requestOf("abc");
    await server.run(ENQUEUE, request, "", "");
    await server.run(RELEASE_TO_NEXT, drawOwner(), "", "", request);
    assert(await server.areNotesKept());
  });

  test("so does a question that can't drop all of them", async () => {
    await using server = await withDead(101);
    await server.run(ENQUEUE, requestOf("abc"), "2", "");
    assert(await server.areNotesKept());
  });

  test("a request that comes with a release is noted, too", async () => {
    await using server = await withDead(1);
    await server.run(RELEASE_TO_NEXT, server.holder, "", requestOf(), "");
    assertEquals(await server.command("ZCOUNT", "{k}:asked", 2, "+inf"), 1);
  });

  test(name, async () => {
    await using server = await startRedis();
    await using client = await clients[0].open(server.url);
    const lock = await acquireLock(client.client, "k", { ttl: 60 });
    const [queue, notes] = ["{k}:line", "{k}:asked"];
    const counts = (key: string, count: number) =>
      until(
        `${key} has ${count}`,
        async () => await server.command("ZCARD", key) === count,
      );

    let areDead = false;
    const end = new AbortController();
    const dead = [1, 2, 3].map(() => {
      const send: CommandFunction = (args) =>
        areDead ? Promise.reject(new Error("dead")) : server.command(...args);
      const options = { ttl: 60, waitMs: 40_000, signal: end.signal };
      return acquireLock(send, "k", options).catch((reason) => reason);
    });
    await counts(notes, 3);
    areDead = true;

    const send: CommandFunction = (args) => server.command(...args);
    const alive = acquireLock(send, "k", { ttl: 60, waitMs: 40_000 });
    await counts(queue, 4);
    const members = await server.command("ZRANGE", queue, 0, 2) as string[];
    for (const member of members) {
      assert(await server.command("ZADD", notes, 1, member) === 0);
    }
    await counts(queue, 1);
    assertEquals(await lock.release(), true);
    assertEquals(await (await alive).release(), true);

    areDead = false;
    end.abort("over");
    assertEquals(await Promise.all(dead), ["over", "over", "over"]);
    await timersEnd();
    await until("no key is left", async () => await keysLeft(server) === 0);
  });
} else test.unavailable(name, missing);
