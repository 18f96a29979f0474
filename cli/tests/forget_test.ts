/**
 * `show` finds the stored result of `once()` or of an idempotent operation, and `forget` removes
 * it.
 */
import {
  assertEquals,
  assertFalse,
  assertMatch,
  assertRejects,
  assertStringIncludes,
} from "@std/assert";

import { acquireLock, type LockTarget, once } from "@dreamer/utils/lock";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { postgres } from "@dreamer/utils/lock/postgres";
import { clients } from "../../tests/support/redis/clients.ts";
import { lockOf, post, wrap } from "../../tests/support/idempotent.ts";
import { pgKind } from "../../tests/support/postgres/clients.ts";
import { startPostgres } from "../../tests/support/postgres/server.ts";
import { startRedis } from "../../tests/support/redis/server.ts";
import { after, before, test } from "../../tests/support/test.ts";
import { callShared, testFew } from "./support/cli.ts";

const resources = new AsyncDisposableStack();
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

    [
      `${name}: the command once skips a job that once() has finished, until forget`,
      async () => {
        const { on } = servers[name];
        const run = (...options: string[]) =>
          cli("once", "billing", "--keep", "1h", ...options, "-c", "exit 3");
        await compute("billing", 1);
        const skipped = { code: 0, stdout: "", stderr: "" };
        assertEquals(await run(), skipped);
        assertEquals(await run("--wait", "1h", "-E", "9"), skipped);
        assertEquals((await run("-E", "9")).code, 9);
        assertStringIncludes((await run("-v")).stderr, "`lock-cli forget`");
        // A refresh holds the lock while the old result still counts.
        const refresh = await acquireLock(on, "billing", { ttl: 600 });
        assertEquals(await run("--wait", "1h"), skipped);
        await refresh.release();
        assertEquals(await compute("billing", 2), 1);
        await cli("forget", "billing");
        assertEquals((await run()).code, 3);
      },
    ],

    [
      `${name}: the command once runs a job whose result once() doesn't remember`,
      async () => {
        await once(servers[name].on, "overlap", () => 1, { keep: 0 });
        const run = cli("once", "overlap", "--keep", "1h", "-c", "exit 3");
        assertEquals((await run).code, 3);
      },
    ],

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
        "lock-cli: to remove the stored result, run: lock-cli forget 'a b'\n";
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

  const ofAnn = (...args: string[]) => cli(...args, "--caller", "ann");
  const pay = (key: string, result: unknown) =>
    runIdempotent<unknown>(servers[name].on, () => result, {
      caller: "ann",
      key,
      onError() {},
    });

  testFew([
    [
      `${name}: forget --caller removes only the result that show has printed`,
      async () => {
        await pay("8812", "declined");
        const { code, stdout } = await ofAnn("show", "8812");
        assertEquals(code, 0);
        assertMatch(
          stdout,
          /^state +done\nresult +"declined"\nresult id +\w+\nHTTP status +200\nexpires in +23h/,
        );
        const forget = [
          "forget",
          "8812",
          "--result-id",
          /result id +(\w+)/.exec(stdout)![1],
        ];
        assertEquals(await ofAnn(...forget), {
          code: 0,
          stdout: 'forgot the result of "8812"\n',
          stderr: "",
        });
        assertEquals(await ofAnn("show", "8812", "--json"), {
          code: 1,
          stdout: '{"state":"none"}\n',
          stderr: "",
        });
        assertEquals(await pay("8812", "paid"), "paid");
        assertEquals(await ofAnn(...forget, "--json"), {
          code: 1,
          stdout: '{"key":"8812","forgotten":false}\n',
          stderr: "",
        });
        assertEquals(await pay("8812", "paid twice"), "paid");
      },
    ],

    [
      `${name}: show --caller describes a run, bytes, and a result that is gone`,
      async () => {
        const { on } = servers[name];
        await using _ = await acquireLock(on, lockOf("busy"), {
          label: "web-3",
          ttl: 600,
        });
        assertMatch(
          (await ofAnn("show", "busy")).stdout,
          /^state +running\n.*\nholder +web-3\n/,
        );
        await pay("gone", new Date());
        assertMatch(
          (await ofAnn("show", "gone")).stdout,
          /^state +unreplayable.*\nresult id/,
        );
        const headers = { "Content-Type": "image/png" };
        await wrap(on, () => new Response("abc", { headers }))(post("bytes"));
        assertMatch((await ofAnn("show", "bytes")).stdout, /^result +3 bytes/m);
        assertEquals(
          JSON.parse((await ofAnn("show", "bytes", "--json")).stdout)
            .resultBase64,
          "YWJj",
        );
      },
    ],

    [
      `${name}: a stored result is printed whole, and can't control the terminal`,
      async () => {
        const result = {
          "\x1b[2J": "\x9b1m\x7f\r\n\u202e\u2028",
          label: "https://a@b",
        };
        await pay("text", result);
        const text = await ofAnn("show", "text");
        const json = await ofAnn("show", "text", "--json");
        assertMatch(text.stdout + json.stdout, /^([ -~]+\n){6}$/);
        assertEquals(JSON.parse(json.stdout).result, result);
      },
    ],

    [
      `${name}: work that paid and then threw is not shown as never run`,
      async () => {
        const work = () => Promise.reject(new Error("failed after paying"));
        await assertRejects(() =>
          runIdempotent(servers[name].on, work, { caller: "ann", key: "threw" })
        );
        const { code, stdout } = await ofAnn("show", "threw");
        assertEquals(code, 1);
        assertMatch(
          stdout,
          /^state +none: nothing is stored.*\nnote +The work may still have paid/,
        );
      },
    ],

    [
      `${name}: a pasted id with an invisible character gets a warning`,
      async () => {
        await pay("pasted", "paid");
        for (const key of ["pasted ", "pasted\r", "\ufeffpasted"]) {
          const { code, stderr } = await ofAnn("show", key);
          assertEquals(code, 1);
          assertMatch(stderr, /^lock-cli: the KEY starts or ends with a space/);
        }
        const ofCaller = await cli(
          "show",
          "pasted",
          "--caller",
          "ann ",
          "--json",
        );
        assertMatch(
          JSON.parse(ofCaller.stderr).message,
          /^--caller starts or ends/,
        );
        const ofId = await ofAnn(
          "forget",
          "pasted",
          "--result-id",
          "1\r",
          "--json",
        );
        assertMatch(
          JSON.parse(ofId.stderr).message,
          /^--result-id starts or ends/,
        );
      },
    ],

    [`${name}: a stored key that ends with a space is found`, async () => {
      await pay("spaced ", "paid");
      const { code, stderr } = await ofAnn("show", "spaced ");
      assertEquals([code, stderr], [0, ""]);
    }],

    [
      `${name}: show and free never suggest the plain forget for an operation`,
      async () => {
        await pay("locked", "paid");
        for (const args of [["show"], ["free", "--yes"]]) {
          const { stderr } = await cli(...args, lockOf("locked"));
          assertStringIncludes(stderr, "lock-cli show KEY --caller ID");
          assertFalse(stderr.includes("forget"), stderr);
          const json = await cli(...args, "--json", lockOf("locked"));
          assertEquals(JSON.parse(json.stderr).event, "idempotent-operation");
        }
      },
    ],

    [
      `${name}: show --caller says that it may have rounded a long id`,
      async () => {
        const headers = { "Content-Type": "application/json" };
        const ids = { long: "1234567890123456789", short: "9007199254740991" };
        for (const [key, id] of Object.entries(ids)) {
          const respond = () => new Response(`{"ids":[${id}]}`, { headers });
          await wrap(servers[name].on, respond)(post(key));
        }
        assertStringIncludes((await ofAnn("show", "long")).stderr, "rounded");
        const json = await ofAnn("show", "long", "--json");
        assertEquals(JSON.parse(json.stderr).event, "inexact-number");
        assertEquals((await ofAnn("show", "short")).stderr, "");
      },
    ],

    [
      `${name}: a mistake with --caller or --result-id is a usage error`,
      async () => {
        const mistakes = [
          [["forget", "k", "--caller", "ann"], "lock-cli show KEY --caller ID"],
          [["forget", "k", "--result-id", "1"], "--result-id needs --caller"],
          [["show", " ", "--caller", "ann"], "KEY must not be"],
          [["show", "k", "--caller", ""], "caller must"],
          [[
            "show",
            "k",
            "--caller",
            "ann",
            "--server",
            `${servers[name].url}?keyPrefix=a:`,
          ], "keyPrefix"],
        ] as const;
        for (const [args, message] of mistakes) {
          const { code, stderr } = await cli(...args);
          assertEquals(code, 64, stderr);
          assertStringIncludes(stderr, message);
        }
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
