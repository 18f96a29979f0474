/** The server moves, or is not ready, while the program needs it. */
import { assertEquals, assertStringIncludes } from "@std/assert";

import { startProxy } from "../../tests/support/proxy.ts";
import { freePort, startRedis } from "../../tests/support/redis_server.ts";
import { until } from "../../tests/support/until.ts";
import { lockCli, ran, testFew } from "./support/cli.ts";
import { holdOn } from "./support/on_server.ts";

testFew([
  ["holder and waiter leave a server that has become a replica", async () => {
    const args = ["--repl-diskless-sync-delay", "0"];
    await using old = await startRedis({ args });
    await using next = await startRedis();
    await next.command("REPLICAOF", old.host, old.port);
    await using wire = await startProxy(old.port);
    const env = { REDIS_URL: wire.url };
    await using holder = await holdOn(env, ["run", "k", "--ttl", "12s"]);
    await using waiter = lockCli(["run", "-v", "k", "--", "true"], { env });
    await waiter.says(/waiting for "k"/);
    await until("it is replicated", () => next.command("EXISTS", "{k}:line"));
    await next.command("REPLICAOF", "NO", "ONE");
    await old.command("REPLICAOF", next.host, next.port);
    wire.moveTo(next.port);
    const endOf = async () =>
      Date.now() + Number(await next.command("PTTL", "k"));
    const endsAt = await endOf();
    await until("it is renewed", async () => await endOf() > endsAt + 2_000);
    assertEquals(await holder.end(), 0, holder.stderr);
    assertEquals(await waiter.exited, 0, waiter.stderr);
  }],

  ["a waiter replaces a connection that has fallen silent", async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    await server.command("SET", "k", "another");
    const env = { REDIS_URL: wire.url };
    const args = ["run", "-v", "--wait", "40s", "k", "--", "true"];
    await using waiter = lockCli(args, { env });
    await waiter.says(/waiting for "k"/);
    wire.freeze();
    await server.command("DEL", "k");
    assertEquals(await waiter.exited, 0, waiter.stderr);
  }],

  ["a server that is not ready at the start is waited for", async () => {
    await using server = await startRedis({
      args: ["--replica-serve-stale-data", "no"],
    });
    await server.command("REPLICAOF", server.host, await freePort());
    const env = { REDIS_URL: server.url };
    const hurried = await ran(["run", "-n", "k", "--", "true"], { env });
    assertEquals(hurried.code, 69, hurried.stderr);
    await using patient = lockCli(["run", "-v", "k", "--", "true"], { env });
    await patient.says(/using /);
    await server.command("REPLICAOF", "NO", "ONE");
    assertEquals(await patient.exited, 0, patient.stderr);
  }],

  ["acquire says if the server may have granted its lock", async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    const env = { REDIS_URL: wire.url };
    const isCut = wire.dropRepliesAfter("unheard");
    const acquiring = ran(["acquire", "-n", "unheard", "--ttl", "1h"], { env });
    await isCut;
    wire.refuse(true);
    const { code, stderr } = await acquiring;
    assertEquals(code, 69, stderr);
    assertStringIncludes(stderr, "it may have granted the lock");
  }],
]);
