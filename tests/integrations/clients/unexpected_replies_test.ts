/**
 * Through every client, a rare or malformed reply is an error, and never a granted or taken lock.
 */
import { assertEquals, assertInstanceOf } from "@std/assert";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  LockBackendError,
} from "@dreamer/utils/lock";
import { clients } from "../../support/redis/clients.ts";
import {
  assertBackendError,
  assertNoSecrets,
  caught,
} from "../../support/errors.ts";
import { startFakeRedis } from "../../support/redis/fake_redis.ts";
import { test, timersEnd } from "../../support/test.ts";

let serial = 0;
const newKey = () => `errors:${++serial}`;

/** Replies that are hard to provoke from a real server. */
const rareReplies = [
  "LOADING Redis is loading the dataset in memory",
  "MISCONF Redis is configured to save RDB snapshots, but it's currently " +
  "unable to persist to disk.",
  "NOREPLICAS Not enough good replicas to write.",
  "CLUSTERDOWN Hash slot not served",
  "TRYAGAIN Multiple keys request during rehashing of slot",
  "MOVED 3999 127.0.0.1:6381",
  "NOAUTH Authentication required.",
  "ERR value is not an integer or out of range",
];

for (const text of rareReplies) {
  const reply = text.split(" ")[0];
  test(`${reply} in reply to SET is an error, and nothing more is sent`, async () => {
    await using fake = await startFakeRedis(() => `-${text}`);
    for (const { name, open } of clients) {
      await using it = await open(fake.url);
      let requestCount = fake.requests.length;
      for (const throwOnFail of [true, false]) {
        const error = await caught(() =>
          acquireLock(it.client, "errors:k", { throwOnFail })
        );
        assertBackendError(error, "errors:k", reply, text);
        assertEquals(fake.requests.length, ++requestCount, name);
      }
    }
  });
}

for (
  const [what, reply] of [
    ["QUEUED, as inside someone else's transaction", "+QUEUED"],
    ["a number", ":1"],
    ["an empty list", "*0"],
  ]
) {
  test(`${what}, in reply to SET, is an error`, async () => {
    await using fake = await startFakeRedis(() => reply);
    for (const { open } of clients) {
      await using it = await open(fake.url);
      for (const throwOnFail of [true, false]) {
        const error = await caught(() =>
          acquireLock(it.client, "errors:k", { throwOnFail, ttl: 0.1 })
        );
        assertInstanceOf(error, LockBackendError);
        assertEquals(error.reply, undefined);
        assertNoSecrets(error);
      }
    }
  }, {
    allowTimers:
      "the attempt may have set the key, so it is cleaned up for 100 ms",
  });
}

for (
  const [what, reply] of [
    ["QUEUED, as inside someone else's transaction", "+QUEUED"],
    ["an unexpected number", ":7"],
    ["an empty string", "$0\r\n"],
    ["an empty list", "*0"],
    ["null", "$-1"],
  ]
) {
  test(`${what}, in reply to a script, is an error`, async () => {
    const free = newKey();
    // A command function must first show on a separate key that it honors NX.
    let trial: string | undefined;
    await using fake = await startFakeRedis(([command, key]) => {
      if (command.toUpperCase() !== "SET") return reply;
      const isFirst = key.startsWith("first:") && key !== trial;
      if (isFirst) trial = key;
      return key === free || isFirst ? "+OK" : "$-1";
    });
    for (const { name, open } of clients) {
      // A four-method client may be a test double, so the library trusts its replies.
      if (name === "minimal") continue;
      await using it = await open(fake.url);
      const on = it.client;
      const held = await acquireLock(on, free, { ttl: 10 });
      const key = newKey();
      const operations = {
        extend: () => held.extend(),
        lengthen: () => held.extend(20),
        release: () => held.release(),
        plain: () => acquireLock(on, key, { ttl: 0.1 }),
        fence: () => acquireLock(on, key, { ttl: 0.1, fencing: true }),
        wait: () => acquireLock(on, key, { ttl: 0.1, waitMs: 500 }),
        several: () => acquireLock(on, [key, `${key}2`], { ttl: 0.1 }),
        force: () => forceRelease(on, key),
        inspect: () => inspectLock(on, key),
      };
      for (const [action, operation] of Object.entries(operations)) {
        const error = await caught(operation);
        assertInstanceOf(error, LockBackendError, `${name}: ${action}`);
        assertEquals(error.reply, undefined);
        assertNoSecrets(error);
      }
    }
    // The failed attempts may have set their keys, so wait for their clean-ups.
    await timersEnd();
  });
}
