/** A `forceRelease()` that is over, and whose commands reach a server when others hold the lock. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type CommandFunction,
  forceRelease,
  LockBackendError,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { settle } from "../support/fake_clock.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";

/** A client that keeps its commands until `deliver()`, as while its server is down. */
function queueing(server: RedisServer) {
  let connect = () => {};
  const connected = new Promise<void>((resolve) => connect = resolve);
  const sent: Promise<unknown>[] = [];
  const send: CommandFunction = (words) => {
    sent.push(connected.then(() => server.command(...words)));
    return sent.at(-1)!;
  };
  /** Resolves when they are answered, and all that follow from the answers. */
  const deliver = async () => {
    connect();
    while (sent.length > 0) {
      await Promise.allSettled(sent.splice(0));
      // A script may have to be hashed first.
      await crypto.subtle.digest("SHA-1", new Uint8Array());
      await settle();
    }
  };
  return { send, deliver };
}

const clientOf = (server: RedisServer): CommandFunction => (words) =>
  server.command(...words);

test("a forceRelease() that had no answer leaves the next holder alone", async () => {
  await using server = await startRedis();
  const { send, deliver } = queueing(server);
  await assertRejects(() => forceRelease(send, "k"), LockBackendError);
  const next = await acquireLock(clientOf(server), "k");
  await deliver();
  assert(await next.release());
});

for (const who of ["the same", "the next"]) {
  const outcome = who === "the same" ? "frees" : "keeps";
  test(`a late member of a quorum ${outcome} the vote for ${who} holder`, async () => {
    await using server = await startRedis();
    const others = [memory(), memory()];
    const { send, deliver } = queueing(server);
    const dead = await acquireLock(redlock([...others, clientOf(server)]), "k");
    assert(await forceRelease(redlock([...others, send]), "k"));
    const owner = who === "the same" ? dead.owner : "next";
    await server.command("SET", "k", owner);
    await deliver();
    const left = await server.command("GET", "k");
    assertEquals(left, who === "the same" ? null : owner);
  });
}
