/** Redis users that lack a permission. Each client reports that in its own words. */
import { assertEquals, assertRejects } from "@std/assert";

import { acquireLock, LockBackendError, withLock } from "@dreamer/utils/lock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { untilNotifiable } from "../../support/notifiable.ts";
import { clients } from "../../support/redis/clients.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd } from "../../support/test.ts";

const server = useRedis();

/** Runs `fn` while these ACL rules restrict the default user. */
async function without(
  permissions: readonly string[],
  fn: () => Promise<void>,
): Promise<void> {
  await server.command("ACL", "SETUSER", "default", ...permissions);
  try {
    await fn();
  } finally {
    await server.command("ACL", "SETUSER", "default", "+@all", "allkeys");
  }
  // A call that waited for a reply may leave a timer for a few milliseconds.
  await timersEnd();
}

for (const { name, open } of clients) {
  // A four-method client may be a test double, so its permissions are not checked.
  if (name === "minimal") continue;

  const lacking = [
    ["-@scripting", "EVAL and EVALSHA, which locks need"],
    ["-eval", "EVAL and EVALSHA, which locks need"],
    ["-del", "DEL in scripts, which locks need"],
    ["-get", "GET in scripts, which locks need"],
  ] as const;
  for (const [permission, what] of lacking) {
    test(`${name}: a user with ${permission} gets no lock, and the error names the missing commands`, async () => {
      await server.command("SCRIPT", "FLUSH");
      await using it = await open(server.url);
      const key = `rights:${name}`;
      const taken = `${key}:taken`;
      await server.command("SET", taken, "somebody", "PX", 60_000);
      await without([permission], async () => {
        await assertRejects(
          () => acquireLock(it.client, taken),
          LockBackendError,
          `Cannot acquire "${taken}": the server refuses ${what}`,
        );
        for (const options of [{}, { waitMs: 1_000 }, { fencing: true }]) {
          await assertRejects(
            () => acquireLock(it.client, key, options),
            LockBackendError,
            `Cannot acquire "${key}": the server refuses ${what}`,
          );
          assertEquals(await server.command("EXISTS", key), 0);
        }
      });
      // The check is repeated, because the permission may have been granted since.
      await withLock(it.client, key, () => {});
    });
  }

  test(`${name}: a held lock survives an extension that fails for a revoked permission`, async () => {
    await using it = await open(server.url);
    const lock = await acquireLock(it.client, `held:${name}`, { ttl: 60 });
    await without(["-get"], async () => {
      await assertRejects(() => lock.extend(), LockBackendError);
    });
    assertEquals([lock.isAcquired(), await lock.release()], [true, true]);
  });

  test(`${name}: without TIME in scripts, plain locks work, but waiting and fencing fail`, async () => {
    await using it = await open(server.url);
    const key = `time:${name}`;
    const permissions = ["-time"];
    await without(permissions, async () => {
      for (const options of [{ waitMs: 1_000 }, { fencing: true }]) {
        await assertRejects(
          () => acquireLock(it.client, key, options),
          LockBackendError,
          `Cannot acquire "${key}": the server refuses TIME in scripts`,
        );
        assertEquals(await server.command("EXISTS", key), 0);
      }
      const lock = await acquireLock(it.client, key);
      await lock.extend(20);
      assertEquals(await lock.release(), true);
    });
    const lock = await acquireLock(it.client, key);
    // A waiter that may call TIME is queued behind a holder that may not.
    await server.command("ZADD", `{${key}}:line`, 1, "5000 0 somebody");
    await without(permissions, async () => {
      assertEquals(await lock.release(), true);
    });
    await server.command("DEL", `{${key}}:line`);
  });

  test(`${name}: the error of a first lock does not blame TIME when another command is denied`, async () => {
    await using it = await open(server.url);
    await without(["-exists"], async () => {
      const error = await assertRejects(
        () => acquireLock(it.client, `exists:${name}`, { permits: 2 }),
        LockBackendError,
      );
      assertEquals(error.message.includes("TIME"), false, error.message);
    });
  });

  test(`${name}: a user with access to only the lock's key can release it`, async () => {
    await using it = await open(server.url);
    const key = `alone:${name.replace(" ", "-")}`;
    await without(["resetkeys", `~${key}`], async () => {
      const lock = await acquireLock(it.client, key);
      assertEquals(await lock.release(), true);
      const keys = [key];
      assertEquals(await withLock(it.client, keys, () => 7), 7);
    });
    assertEquals(await server.command("EXISTS", key), 0);
  });
}

for (const { name, open } of clients) {
  test(`${name}: the error names the keys that a user may not access`, async () => {
    await using it = await open(server.url);
    await withLock(it.client, "known", () => {});
    const key = `keys:${name.replace(" ", "-")}`;
    await without(["resetkeys", `~${key}`], async () => {
      for (const options of [{ fencing: true }, { permits: 2 }]) {
        if (name === "minimal") continue;
        await assertRejects(
          () => acquireLock(it.client, key, options),
          LockBackendError,
          `needs permission for the keys "${key}" and "{${key}}:*"`,
        );
      }
      await assertRejects(
        () => acquireLock(it.client, "another"),
        LockBackendError,
        'needs permission for the keys "another" and "{another}:*"',
      );
    });
    await without(["-set"], async () => {
      await assertRejects(
        () => acquireLock(it.client, key),
        LockBackendError,
        "the Redis user may not run set",
      );
    });
  });
}

for (const { name, open } of clients) {
  // A four-method client needs an extra probe.
  if (name === "minimal") continue;

  test(`${name}: a client's first attempt costs one script, whether the lock is free or taken`, async () => {
    await using it = await open(server.url);
    await using other = await open(server.url);
    const key = `first:${name}`;
    const calls = async () => {
      const stats = String(await server.command("INFO", "commandstats"));
      let sum = 0;
      for (
        const [, count] of stats.matchAll(
          /cmdstat_(?:eval|evalsha):calls=(\d+)/g,
        )
      ) sum += Number(count);
      return sum;
    };
    const before = await calls();
    const lock = await acquireLock(it.client, key);
    assertEquals(await calls() - before, 1);
    const options = { throwOnFail: false } as const;
    assertEquals(await acquireLock(other.client, key, options), null);
    assertEquals(await calls() - before, 2);
    assertEquals(await lock.release(), true);
  });
}

test("the permission check changes no key, even if the lock is taken", async () => {
  await using it = await clients[0].open(server.url);
  await server.command("SET", "seats", "somebody", "PX", 60_000);
  await server.command("SET", "seats:free", 42);
  const changes = async () =>
    /changes_since_last_save:(\d+)/
      .exec(String(await server.command("INFO", "persistence")))![1];
  const before = await changes();
  const options = { throwOnFail: false } as const;
  assertEquals(await acquireLock(it.client, "seats", options), null);
  assertEquals(await server.command("GET", "seats:free"), "42");
  assertEquals(await changes(), before);
});

/** Opens a client with its own user, whose permissions `revoke` can remove. */
async function ownUser(name: string) {
  const set = (...permissions: string[]) =>
    server.command("ACL", "SETUSER", name, ...permissions);
  await set("on", ">secret", "allkeys", "allchannels", "+@all");
  const it = await clients[0].open(
    server.url.replace("//", `//${name}:secret@`),
  );
  return { it, revoke: set };
}

const halfway = [
  ["-set", {}, 1],
  ["-set", { fencing: true }, 1],
  ["-zadd", { permits: 2 }, 2],
  ["-pexpireat", { permits: 2 }, 2],
] as const;
for (const [nth, [permission, options, count]] of halfway.entries()) {
  test(
    `a release that fails halfway with ${permission} neither notifies nor drops a waiter: ${
      JSON.stringify(options)
    }`,
    async () => {
      const key = `halfway:${nth}`;
      const { it, revoke } = await ownUser(`halfway${nth}`);
      await using holder = it;
      await using others = await clients[0].open(server.url);
      const waiting = await withLock(holder.client, key, async () => {
        const all = Array.from(
          { length: count },
          () =>
            acquireLock(others.client, key, {
              ...options,
              waitMs: 30_000,
              localTurns: 0,
            }),
        );
        await untilNotifiable(server, key, count);
        await revoke(permission);
        await server.command("CONFIG", "RESETSTAT");
        return { all };
      });
      const hasPublished = /cmdstat_publish:calls=[1-9]/.test(
        String(await server.command("INFO", "commandstats")),
      );
      const locks = await Promise.all(waiting.all);
      for (const lock of locks) {
        assertEquals(await lock.release(), true);
      }
      assertEquals(hasPublished, false);
    },
    { allowTimers: "a subscription outlives its last waiter by a second" },
  );
}

test("without TIME, a Lock with many retries gets a free lock", async () => {
  await using it = await clients[0].open(server.url);
  const lockOn = (id: string) =>
    new Lock({ id, redis: it.client, retry: { attempts: 100 } });
  await without(["-time"], async () => {
    const [first, second] = [lockOn("first"), lockOn("second")];
    assertEquals(await first.acquire(), true);
    await assertRejects(() => lockOn("first").acquire(), LockBackendError);
    assertEquals(await second.acquire(), true);
    assertEquals([await first.release(), await second.release()], [true, true]);
  });
  await it.close();
  await timersEnd();
});

test("a fenced lock is not left behind if TIME is revoked", async () => {
  const { it, revoke } = await ownUser("timeless");
  await using user = it;
  await withLock(user.client, "timeless", () => {}, { fencing: true });
  await revoke("-time");
  await assertRejects(
    () => acquireLock(user.client, "timeless", { fencing: true }),
    LockBackendError,
    "may not run",
  );
  assertEquals(await server.command("EXISTS", "timeless"), 0);
});
