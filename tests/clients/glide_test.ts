/** What is particular to Valkey GLIDE. */
import { assertEquals } from "@std/assert";
import { GlideClient } from "@valkey/valkey-glide";

import { acquireLock } from "@dreamer/utils/lock";
import { startRedis } from "../support/redis/server.ts";
import { test } from "../support/test.ts";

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
