/** Calls end when their server dies, and the library cleans up once it is back. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import { resolveBackend } from "../../../src/api/connect.ts";
import { clients } from "../../support/redis/clients.ts";
import {
  assertBackendError,
  assertNoSecrets,
  caught,
} from "../../support/errors.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { withClock } from "../../support/time/with_clock.ts";
import { worksAgain } from "../../support/scenarios/works_again.ts";

let serial = 0;
const newKey = () => `errors:${++serial}`;

/** Restarts the server, and waits until the client works again and nothing is left. */
async function comeBack(away: RedisServer, on: LockTarget): Promise<void> {
  await away.restart();
  const key = newKey();
  await worksAgain(on, key, (error) => {
    assertInstanceOf(error, LockBackendError, String(error));
    // Only the library's own timeout has no `cause`.
    if (/the server did not reply within \d+ ms/.test(error.message)) {
      const { code, key: about, reply, cause } = error;
      assertEquals([code, about], ["LOCK_BACKEND", key]);
      assertEquals([reply, cause], [undefined, undefined]);
      return assertNoSecrets(error);
    }
    assertBackendError(error, key, undefined);
  });
  await until(
    "no key is left",
    async () => await away.command("DBSIZE") === 0,
  );
  // Otherwise, the clean-up would still be retrying during the next test.
  await timersEnd();
}

for (const { name, open, givesUp } of clients) {
  test(
    `${name}: an abort during an outage ends the call, and leaves no lock`,
    async () => {
      await using away = await startRedis();
      await using it = await open(away.url);
      // Warm up the client, so that only the aborted attempt is pending when the server returns.
      await (await acquireLock(it.client, "errors:before")).release();
      const quitter = new AbortController();
      const reason = new Error("enough");

      await away.kill();
      const attempt = acquireLock(it.client, "errors:k", {
        signal: quitter.signal,
      });
      quitter.abort(reason);
      assertStrictEquals(await caught(() => attempt), reason);

      await comeBack(away, it.client);
    },
  );

  test(
    `${name}: withLock() returns the result of fn although the server is unresponsive`,
    async () => {
      await using silent = await startRedis();
      await using it = await open(silent.url);
      const clock = new FakeClock();
      let isFrozen = false;
      const fn = () => {
        silent.freeze();
        isFrozen = true;
        return "done";
      };
      const on = withClock(resolveBackend(it.client), clock);
      const running = withLock(on, "errors:k", fn, { ttl: 0.5 });
      await until("fn has frozen the server", () => isFrozen);
      await clock.advance(500);
      assertEquals(await running, "done");
      silent.thaw();
      await until(
        "no key is left",
        async () => await silent.command("DBSIZE") === 0,
      );
      // The reply to the release may still be in flight.
      await timersEnd();
    },
  );

  if (givesUp) continue;

  test(`${name}: a lock on a dead server is released once the server is back`, async () => {
    // This server keeps its data across a restart.
    await using dead = await startRedis({
      args: ["--appendonly", "yes", "--appendfsync", "always"],
    });
    await using it = await open(dead.url, { offline: "fail" });
    const lock = await acquireLock(it.client, "errors:k", { ttl: 60 });

    await dead.kill();
    const notExtended = await caught(() => lock.extend());
    assertBackendError(notExtended, "errors:k", undefined);
    assert(
      notExtended.message.startsWith(
        `Cannot extend "errors:k": the server did not`,
      ),
    );
    assert(lock.isAcquired(), "a failed extension must not end the lease");
    assertFalse(lock.signal.aborted);

    for (let i = 0; i < 2; i++) {
      const notReleased = await caught(() => lock.release());
      assertBackendError(notReleased, "errors:k", undefined);
      assert(
        notReleased.message.startsWith(
          `Cannot release "errors:k": the server did not`,
        ),
      );
      assertFalse(
        lock.isAcquired(),
        "a failed release must still give up the lock",
      );
    }

    await dead.restart();
    await until(
      "the lock is released",
      () => lock.release().catch(() => false),
    );
    assertEquals(await dead.command("KEYS", "*"), []);
    assertEquals(await lock.release(), false);
    // The clean-up may still retry once more.
    await timersEnd();
  });

  test(
    `${name}: withLock() returns the result of fn although the server has died`,
    async () => {
      await using dead = await startRedis();
      await using it = await open(dead.url, { offline: "fail" });
      const result = await withLock(it.client, "errors:k", async () => {
        await dead.kill();
        return "done";
      });
      assertEquals(result, "done");
      await comeBack(dead, it.client);
    },
  );
}
