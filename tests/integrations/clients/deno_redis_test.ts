/** What is particular to `@db/redis`, tested through a stand-in for that package. */
import {
  assertEquals,
  assertInstanceOf,
  assertRejects,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockBackendError,
  withLock,
} from "@dreamer/utils/lock";
import { attachDenoRedisAdapter } from "../../../src/backends/redis/clients/deno_redis.ts";
import {
  connect,
  type ConnectOptions,
  createLazyClient,
} from "../../support/redis/deno_redis.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis();

const to = ({ port }: RedisServer): ConnectOptions => ({
  hostname: "127.0.0.1",
  port,
  backoff: () => 10,
});

test("a lazy client's first requests can be concurrent", async () => {
  const client = createLazyClient(to(server));
  const keys = ["a", "b", "c"];
  const all = await Promise.all(keys.map((key) => inspectLock(client, key)));
  assertEquals(all.map(({ held }) => held), [false, false, false]);
  client.close();
});

test("a client that has given up reconnecting works again after connect()", async () => {
  await using own = await startRedis();
  const client = await connect({ ...to(own), maxRetryCount: 2 });
  assertEquals(await withLock(client, "k", () => "before"), "before");
  await own.kill();
  await assertRejects(() => acquireLock(client, "k"), LockBackendError);
  await own.restart();
  await assertRejects(() => acquireLock(client, "k"), LockBackendError);
  await client.connect();
  assertEquals(await withLock(client, "k", () => "after"), "after");
  client.close();
  await timersEnd();
});

test("a release works after a restart has emptied the script cache", async () => {
  await using own = await startRedis();
  const client = await connect(to(own));
  const lock = await acquireLock(client, "k", { ttl: 20 });
  await lock.extend();
  await own.restart();
  // The client notices the restart during this release, and resends it until it succeeds. The
  // library can't tell whether the first copy or the restart removed the lock.
  assertEquals(await lock.release(), true);
  client.close();
  await timersEnd();
});

test("pipelines and transactions are refused as targets", async () => {
  const client = await connect(to(server));
  for (const on of [client.pipeline(), client.tx()]) {
    assertThrows(() => new DistributedLock(on, "k", "owner", 10), TypeError);
  }
  client.close();
});

/** Starts a server that requires a password, and on which `taken` is held in database 2. */
async function withLogin() {
  const own = await startRedis();
  const admin = await connect({ ...to(own), db: 2 });
  await admin.set("taken", "by somebody");
  await admin.sendCommand("CONFIG", ["SET", "requirepass", "secret"]);
  admin.close();
  return Object.assign(own, {
    options: { ...to(own), password: "secret", db: 2 },
  });
}

test("nothing is sent while a client logs in again", async () => {
  await using own = await withLogin();
  const client = await connect(own.options);
  // The library repeats this release after the next reconnect.
  await withLock(client, "k", () => {});
  client.close();
  let isConnected = false;
  void client.connect().then(() => isConnected = true);
  await until("the client has logged in", () => isConnected);
  assertEquals(await client.get("taken"), "by somebody");
  client.close();
  await timersEnd();
});

test("a call that starts while a lazy client logs in uses the configured database", async () => {
  await using own = await withLogin();
  const client = createLazyClient(own.options);
  const first = inspectLock(client, "k");
  const second = new Promise((resolve) =>
    client.addEventListener("connect", () => {
      resolve(acquireLock(client, "taken", { throwOnFail: false }));
    })
  );
  assertEquals([(await first).held, await second], [false, null]);
  client.close();
  await timersEnd();
});

test("a call that waits for a login rejects if the login fails", async () => {
  await using own = await withLogin();
  const client = await connect({ ...own.options, maxRetryCount: 0 });
  await withLock(client, "k", () => {});
  await client.sendCommand("CONFIG", ["SET", "requirepass", "another"]);
  client.close();
  const waiting = new Promise((resolve) =>
    client.addEventListener("connect", () => resolve(inspectLock(client, "k")))
  );
  await assertRejects(() => client.connect());
  const error = await assertRejects(() => waiting, LockBackendError);
  // The cause shows that the call didn't just time out.
  assertInstanceOf(error.cause, Error);
  client.close();
  await timersEnd();
});

test("a client that was reopened does not count as closed while it reconnects", async () => {
  const client = await connect(to(server));
  const port = attachDenoRedisAdapter(client);
  client.close();
  await assertRejects(() => port.eval("return 1", [], []));
  assertEquals(port.isClosed!(), true);
  await client.connect();
  // The client also calls close() itself before each reconnect.
  client.close();
  assertEquals(port.isClosed!(), false);
});

test("the masters of a Cluster are not reloaded after every error", async () => {
  const sent: string[] = [];
  const port = attachDenoRedisAdapter({
    get isClosed(): boolean {
      throw new Error("Not implemented");
    },
    tx() {},
    sendCommand(name: string) {
      sent.push(name);
      return name === "CLUSTER"
        ? Promise.resolve([[0, 16_383, ["127.0.0.1", 1, "a"]]])
        : Promise.reject(new Error("-CLUSTERDOWN The cluster is down"));
    },
  } as never);
  for (const key of ["a", "b"]) {
    await assertRejects(() => port.eval("", [key], []), Error, "CLUSTERDOWN");
  }
  assertEquals(sent, ["CLUSTER", "EVAL", "EVAL"]);
});
