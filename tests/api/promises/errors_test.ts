/**
 * A server failure is reported as `LockBackendError`, never as a taken lock, and no error
 * contains a password, a URL or an owner.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
} from "@std/assert";
import { Redis as Redis5 } from "ioredis5";
import { inspect } from "node:util";

import {
  acquireLock,
  DistributedLock,
  LockBackendError,
  type LockTarget,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { allClients, runtimeClients } from "../../support/redis/clients.ts";
import {
  assertBackendError,
  assertNoSecrets,
  caught,
  neverCalled,
} from "../../support/errors.ts";
import { runtimePostgresClients } from "../../support/postgres/clients.ts";
import {
  type PostgresServer,
  startSmallPostgres,
} from "../../support/postgres/server.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { AdminConnection } from "../../support/redis/resp.ts";
import { after, before, test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const opened = new AsyncDisposableStack();
const targets: { on: LockTarget }[] = [];
let server: RedisServer;
/** Refuses all connections, so that its replica never synchronizes. */
let primary: { host: string; port: number };
let database: PostgresServer;
before(async () => {
  server = opened.use(await startRedis());
  database = opened.use(await startSmallPostgres());
  const proxy = primary = opened.use(await startProxy(server.port));
  proxy.refuse(true);
  for (const { open } of runtimeClients) {
    targets.push({ on: opened.use(await open(server.url)).client });
  }
});
after(async () => {
  await opened[Symbol.asyncDispose]();
  await timersEnd();
});

let serial = 0;
const newKey = () => `errors:${++serial}`;

for (
  const [type, ...fill] of [
    ["list", "RPUSH", "a", "b"],
    ["set", "SADD", "a"],
    ["hash", "HSET", "a", "b"],
    ["sorted set", "ZADD", 1, "a"],
    ["stream", "XADD", "1-1", "a", "b"],
  ] as [string, string, ...(string | number)[]][]
) {
  test(`a key that holds a ${type} is an error, and the ${type} is left alone`, async () => {
    const [command, ...values] = fill;
    for (const { on } of targets) {
      const key = newKey();
      await server.command(command, key, ...values);
      const before = await server.command("DUMP", key);
      for (const throwOnFail of [true, false]) {
        const error = await caught(() => acquireLock(on, key, { throwOnFail }));
        assertBackendError(error, key, "WRONGTYPE");
        assertEquals(
          error.message,
          `Cannot acquire "${key}": the server replied with WRONGTYPE; ` +
            `"${key}" or one of "{${key}}:*" holds data that is not a lock`,
        );
      }
      assertEquals(await server.command("DUMP", key), before);
      assertEquals(await server.command("DEL", key), 1);
    }
  });
}

/** How to make a real server refuse commands, and how to undo that. */
const refusals: {
  what: string;
  reply: string;
  /** The reply that a holder gets, or null if it can still extend and release. */
  toHolder: string | null;
  spoil: () => Promise<unknown>;
  mend: () => Promise<unknown>;
}[] = [
  {
    what: "a replica",
    reply: "READONLY",
    toHolder: "READONLY",
    spoil: () => server.command("REPLICAOF", primary.host, primary.port),
    mend: () => server.command("REPLICAOF", "NO", "ONE"),
  },
  {
    what: "a replica without its master",
    reply: "READONLY",
    toHolder: "MASTERDOWN",
    spoil: async () => {
      await server.command("CONFIG", "SET", "replica-serve-stale-data", "no");
      await server.command("REPLICAOF", primary.host, primary.port);
    },
    mend: async () => {
      await server.command("REPLICAOF", "NO", "ONE");
      await server.command("CONFIG", "SET", "replica-serve-stale-data", "yes");
    },
  },
  {
    what: "a server out of memory",
    reply: "OOM",
    toHolder: null,
    spoil: () => server.command("CONFIG", "SET", "maxmemory", 1),
    mend: () => server.command("CONFIG", "SET", "maxmemory", 0),
  },
  {
    what: "a server that forbids SET",
    reply: "NOPERM",
    toHolder: null,
    spoil: () => server.command("ACL", "SETUSER", "default", "-set"),
    mend: () => server.command("ACL", "SETUSER", "default", "+set"),
  },
  {
    what: "a server that is busy with a script",
    reply: "BUSY",
    toHolder: "BUSY",
    async spoil() {
      await server.command("CONFIG", "SET", "lua-time-limit", 1);
      hog = new AdminConnection(server.port);
      hog.send("EVAL", "while true do end", 0).catch(() => {});
      await until(
        "it is busy",
        () => server.command("PING").then(() => false, () => true),
      );
    },
    async mend() {
      await server.command("SCRIPT", "KILL");
      hog?.close();
      await until(
        "it is idle",
        () => server.command("PING").then(() => true, () => false),
      );
    },
  },
];
let hog: AdminConnection | undefined;

for (const { what, reply, toHolder, spoil, mend } of refusals) {
  test(`${what} is an error with the reply ${reply}, and never a taken lock`, async () => {
    const all = await Promise.all(
      targets.map(async ({ on }) => {
        const key = newKey();
        const held = await acquireLock(on, `${key}:held`, { ttl: 20 });
        return { on, key, held };
      }),
    );
    await spoil();
    try {
      await Promise.all(all.map(async ({ on, key, held }) => {
        const operations: [string, () => unknown][] = [
          ["acquire", () => acquireLock(on, key)],
          ["acquire", () => acquireLock(on, key, { throwOnFail: false })],
          ["acquire", () => withLock(on, key, neverCalled)],
          [
            "acquire",
            () => new DistributedLock(on, key, "an owner", 10).acquire(),
          ],
        ];
        for (const [verb, operation] of operations) {
          const error = await caught(operation);
          // An attempt that uses a script gets the same reply as a holder.
          const isScript = toHolder !== null &&
            Object(error).reply === toHolder;
          const expected = isScript ? toHolder : reply;
          assertBackendError(error, key, expected, "an owner");
          const why = reply === "OOM"
            ? "Redis is out of memory (OOM)"
            : `the server replied with ${expected}`;
          const text = `Cannot ${verb} "${key}": ${why}`;
          assertEquals(error.message.split(";")[0], text);
        }
        if (toHolder === null) {
          await held.extend();
          assert(held.isAcquired());
          assertEquals(await held.release(), true);
        } else {
          for (const verb of ["extend", "release"] as const) {
            assert(held.isAcquired());
            const error = await caught(() => held[verb]());
            assertBackendError(error, held.key, toHolder);
          }
          assertFalse(held.isAcquired());
        }
      }));
    } finally {
      await mend();
    }
    for (const { on, key, held } of all) {
      assertEquals(await held.release(), toHolder !== null);
      await (await acquireLock(on, key)).release();
    }
    assertEquals(await server.command("DBSIZE"), 0);
  });
}

for (const { name, open, hidesEnd, givesUp } of runtimeClients) {
  // The library can't see that the client behind a wrapper was closed.
  if (hidesEnd) continue;

  test(
    `${name}: a closed client is an error, and leaves no timer`,
    async () => {
      const it = await open(server.url);
      const lock = await acquireLock(it.client, newKey(), { ttl: 60 });
      await it.close();
      for (const throwOnFail of [true, false]) {
        const key = newKey();
        assertBackendError(
          await caught(() => acquireLock(it.client, key, { throwOnFail })),
          key,
          undefined,
        );
      }
      for (const verb of ["extend", "release"] as const) {
        assertBackendError(
          await caught(() => lock[verb]()),
          lock.key,
          undefined,
        );
      }
      await server.command("DEL", lock.key);
      assertEquals(await server.command("DBSIZE"), 0);
    },
  );

  test(
    `${name}: a dead server is an error, and never a taken lock`,
    async () => {
      await using dead = await startRedis();
      await using it = await open(dead.url, { offline: "fail" });
      const on = it.client;
      await dead.kill();

      const operations = [
        () => acquireLock(on, "errors:k"),
        () => acquireLock(on, "errors:k", { throwOnFail: false }),
        () => withLock(on, "errors:k", neverCalled),
        () => withLock(on, "errors:k", neverCalled, { throwOnFail: false }),
        () => new DistributedLock(on, "errors:k", "an owner", 10).acquire(),
      ];
      for (const operation of operations) {
        const error = await caught(operation);
        assertBackendError(
          error,
          "errors:k",
          undefined,
          "127.0.0.1",
          "an owner",
        );
        const why = givesUp
          ? "the client is closed"
          : "the server did not reply";
        assert(
          error.message.startsWith(`Cannot acquire "errors:k": ${why}`),
          error.message,
        );
      }

      await it.close();
      await timersEnd();
    },
  );
}

for (
  const [what, password, reply] of [
    ["no password", undefined, "NOAUTH"],
    ["a wrong password", "s3cret-but-wrong", "WRONGPASS"],
  ] as const
) {
  test(`${what} is a server failure, and the error shows no secret`, async () => {
    await using locked = await startRedis({ password: "s3cret" });
    const auth = password === undefined ? "" : `:${password}@`;
    const url = `redis://${auth}127.0.0.1:${locked.port}`;
    // Unlike most clients, ioredis 5 puts the failed command into its error.
    const quoting = allClients.filter(({ name }) => name === "ioredis5");
    for (const { name, open } of new Set([...runtimeClients, ...quoting])) {
      // Skip the clients that don't pass the refusal on to us. The pool and node-redis 3 keep their
      // callers waiting for at least 3 s. GLIDE fails to create a client, and with a command
      // function, the error goes to the code that connects the underlying client.
      const silent = ["redis pool", "redis3", "glide", "function"];
      if (silent.includes(name)) continue;
      await using it = await open(url, { connect: false });
      const client = it.client as { connect?(): Promise<unknown> };
      const connecting = (async () => await client.connect?.())().catch(
        () => {},
      );
      const error = await caught(() => acquireLock(it.client, "errors:k"));
      assertInstanceOf(error, LockBackendError);
      // Some clients continue without a login, and the server then refuses commands with NOAUTH.
      assert([reply, "NOAUTH"].includes(`${error.reply}`), `${name}: ${error}`);
      assertNoSecrets(error, "127.0.0.1");
      await it.close();
      await connecting;
    }
    assertEquals(await locked.command("DBSIZE"), 0);
  });
}

test("the error of `push-failed` shows no password", async () => {
  await using own = await startRedis();
  await own.command("ACL", "SETUSER", "u", "on", ">s3cret", "~*", "+@all");
  // ioredis 5 puts the AUTH command into its error.
  const client = new Redis5(own.url.replace("//", "//u:s3cret@"));
  const errors: unknown[] = [];
  const on = redis(client, {
    onEvent: (it) => it.type === "push-failed" && errors.push(it.error),
  });
  try {
    const holder = await acquireLock(on, "rotated");
    await own.command("ACL", "SETUSER", "u", "resetpass", ">new");
    const waiting = acquireLock(on, "rotated", { waitMs: 40_000 });
    await until("the event is emitted", () => errors.length > 0);
    await holder.release();
    await (await waiting).release();
    assertFalse(inspect(errors, { depth: 99 }).includes("s3cret"));
  } finally {
    client.disconnect();
  }
  await timersEnd();
});

/** Fails unless each way to acquire a lock reports a server failure without secrets. */
async function assertAttemptsFail(on: LockTarget): Promise<void> {
  const key = newKey();
  const errors = await Promise.all([
    () => acquireLock(on, key),
    () => acquireLock(on, key, { throwOnFail: false }),
    () => withLock(on, key, neverCalled, { ifTaken: neverCalled }),
  ].map(caught));
  for (const error of errors) assertFailure(error, key);
}

function assertFailure(error: Error, key: string): void {
  assertInstanceOf(error, LockBackendError);
  assertEquals(error.key, key);
  assertNoSecrets(error);
}

for (const { name, open } of runtimePostgresClients) {
  test(`${name}: a refused login is a server failure, and the error shows no secret`, async () => {
    await using it = await open(
      database.url.replace("lock@", "unknown:s3cret@"),
    );
    await assertAttemptsFail(postgres(it.client));
    await it.close();
    await timersEnd();
  });

  test(`${name}: a read-only database is an error, and never a taken lock`, async () => {
    await using admin = await open(database.url);
    await (await acquireLock(postgres(admin.client), newKey())).release();
    // The setting applies only to new connections.
    await admin.query("ALTER ROLE lock SET default_transaction_read_only = on");
    try {
      await using it = await open(database.url);
      await assertAttemptsFail(postgres(it.client));
    } finally {
      await admin.transaction((_, query) =>
        query("SET TRANSACTION READ WRITE; ALTER ROLE lock RESET ALL")
      );
    }
    await timersEnd();
  });

  test(`${name}: the error for a refused row does not show its owner`, async () => {
    await using it = await open(database.url);
    const on = postgres(it.client);
    await (await acquireLock(on, newKey())).release();
    const alter = (how: string) =>
      it.query(`ALTER TABLE dreamer_lock.locks ${how}`);
    await alter("ADD CONSTRAINT refuse CHECK (holders = '{}') NOT VALID");
    try {
      await assertAttemptsFail(on);
    } finally {
      await alter("DROP CONSTRAINT refuse");
    }
    await timersEnd();
  });

  test(`${name}: an unreachable server is an error, and never a taken lock`, async () => {
    await using wire = await startProxy(database.port);
    await using it = await open(
      `postgres://lock:s3cret@${wire.host}:${wire.port}/lock`,
    );
    const on = postgres(it.client);
    const lock = await acquireLock(on, newKey());
    await wire.stop();
    await assertAttemptsFail(on);
    assertFailure(await caught(() => lock.extend()), lock.key);
    await it.close();
    await timersEnd();
  });
}
