/** What is particular to Valkey GLIDE. */
import { assertEquals } from "@std/assert";
import { GlideClient } from "@valkey/valkey-glide";

import { acquireLock, withLock } from "@dreamer/utils/lock";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

test("a wrong password is reported even if the client connects lazily", async () => {
  await using guarded = await startRedis({ password: "right" });
  const client = await GlideClient.createClient({
    addresses: [{ host: guarded.host, port: guarded.port }],
    credentials: { password: "wrong" },
    lazyConnect: true,
  });
  const error = await acquireLock(client, "k").catch((error) => error);
  client.close();
  assertEquals(error.reply, "WRONGPASS");
});

test("calls wait for room if the client has too many concurrent commands", async () => {
  await using server = await startRedis();
  const client = await GlideClient.createClient({
    addresses: [{ host: server.host, port: server.port }],
    inflightRequestsLimit: 2,
    requestTimeout: 5_000,
  });
  const keys = ["a", "b", "c", "d", "e", "f"];
  await withLock(client, "first", () => {});
  await server.command("CLIENT", "PAUSE", "100");
  const calls = keys.map((key) => withLock(client, key, () => key));
  assertEquals(await Promise.all(calls).finally(() => client.close()), keys);
});
