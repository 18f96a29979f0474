/** `forget` removes a stored result of `once()`, and `show` and `free` point to it. */
import { assertEquals } from "@std/assert";

import { type LockTarget, once } from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { clients } from "../../tests/support/redis/clients.ts";
import { Closing } from "../../tests/support/closing.ts";
import { pgKind } from "../../tests/support/postgres/clients.ts";
import { startPostgres } from "../../tests/support/postgres/server.ts";
import { startRedis } from "../../tests/support/redis/server.ts";
import { after, before, test } from "../../tests/support/test.ts";
import { callShared, testFew } from "./support/cli.ts";

const resources = new Closing();
const servers: Record<string, { url: string; on: LockTarget }> = {};
before(async () => {
  const redis = resources.use(await startRedis());
  const { client } = resources.use(await clients[0].open(redis.url));
  servers.Redis = { url: redis.url, on: client };
  const database = resources.use(await startPostgres());
  const pool = resources.use(await pgKind.open(database.url));
  servers.PostgreSQL = { url: database.url, on: postgres(pool.client) };
});
after(() => resources[Symbol.asyncDispose]());

for (const name of ["Redis", "PostgreSQL"]) {
  const cli = (...args: string[]) =>
    callShared(args, { env: { LOCK_SERVER: servers[name].url } });
  const compute = (key: string, value: number) =>
    once(servers[name].on, key, () => value, { keep: 3_600 });

  testFew([
    [`${name}: after forget, once() runs its function again`, async () => {
      await compute("report", 1);
      assertEquals(await cli("forget", "report"), {
        code: 0,
        stdout: 'forgot the result of "report"\n',
        stderr: "",
      });
      assertEquals(await cli("forget", "report"), {
        code: 1,
        stdout: '"report" has no stored result\n',
        stderr: "",
      });
      assertEquals(await compute("report", 2), 2);
    }],

    [`${name}: forget --json says whether there was a result`, async () => {
      await compute("json", 1);
      for (const forgotten of [true, false]) {
        const { stdout } = await cli("forget", "--json", "json");
        assertEquals(JSON.parse(stdout), { key: "json", forgotten });
      }
    }],

    [`${name}: show and free keep the result, and suggest forget`, async () => {
      await compute("a b", 1);
      const hint =
        "lock-cli: to remove the stored result, use `lock-cli forget 'a b'`\n";
      for (const args of [["show"], ["free", "--yes"]]) {
        const { code, stderr } = await cli(...args, "a b");
        assertEquals([code, stderr], [1, hint]);
        assertEquals((await cli(...args, "--json", "a b")).stderr, "");
      }
      assertEquals(await compute("a b", 2), 1);
    }],

    [
      `${name}: forget keeps the exit code that lock-cli once has stored`,
      async () => {
        const job = ["once", "job", "--keep", "1h", "--keep-failed"];
        assertEquals((await cli(...job, "-c", "exit 3")).code, 3);
        assertEquals(await cli("forget", "job"), {
          code: 1,
          stdout:
            '"job" has no stored result; to release its lock, use `lock-cli free`\n',
          stderr: "",
        });
        assertEquals((await cli(...job, "-w", "10s", "--", "true")).code, 3);
        assertEquals((await cli("free", "--yes", "job")).code, 0);
        assertEquals((await cli(...job, "-c", "exit 4")).code, 4);
      },
    ],
  ]);
}

test("forget finds no result on a quorum", async () => {
  await using second = await startRedis();
  await using third = await startRedis();
  const LOCK_SERVER = [servers.Redis.url, second.url, third.url].join();
  assertEquals(
    await callShared(["forget", "voted"], { env: { LOCK_SERVER } }),
    {
      code: 1,
      stdout: '"voted" has no stored result\n',
      stderr: "",
    },
  );
});
