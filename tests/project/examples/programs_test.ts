/** The example programs keep their promises, also when several processes run them. */
import { assert, assertEquals, assertMatch } from "@std/assert";
import { once } from "node:events";
import { createServer, type IncomingMessage } from "node:http";
import { type AddressInfo, connect } from "node:net";

import { type Script, spawnScript } from "../../support/processes/process.ts";
import { startProxy } from "../../support/network/proxy.ts";
import {
  redisMissing,
  type RedisServer,
  startRedis,
} from "../../support/redis/server.ts";
import { sleep } from "../../support/time/sleep.ts";
import { after, before, test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import {
  abandonRequest,
  addressOf,
  count,
  printed,
  request,
  startExample,
  untilClosed,
  whoPrints,
} from "./programs.ts";

const missing = redisMissing();

/** The examples can share a server, because they use different keys. */
let server: RedisServer;

/** Starts an example program. */
type Start = (program: string, ...args: string[]) => Script;
type Scenario = (
  start: Start,
  env: Record<string, string>,
  scripts: AsyncDisposableStack,
) => Promise<void>;

const scenarios: [name: string, run: () => Promise<void>][] = [];

/** Adds a test whose programs are stopped when it finishes. The test may add to their `env`. */
function example(name: string, scenario: Scenario): void {
  scenarios.push([name, async () => {
    await using scripts = new AsyncDisposableStack();
    const env = { REDIS_URL: server.url };
    await scenario(
      (program, ...args) => scripts.use(startExample(program, env, args)),
      env,
      scripts,
    );
  }]);
}

/** Starts an HTTP service for an example to call, and returns its address. */
async function serve(
  scripts: AsyncDisposableStack,
  respond: (request: IncomingMessage) => Promise<string>,
): Promise<string> {
  const service = createServer(async (request, response) => {
    response.end(await respond(request));
  });
  await new Promise<void>((done) => service.listen(0, "127.0.0.1", done));
  scripts.use({
    async [Symbol.asyncDispose]() {
      service.closeAllConnections();
      await new Promise((done) => service.close(done));
    },
  });
  return `http://127.0.0.1:${(service.address() as AddressInfo).port}`;
}

example(
  "leader: one process polls, and another takes over if it is killed or stopped",
  async (start) => {
    const all = [start("leader.ts"), start("leader.ts")];
    const first = await whoPrints(all, "poll 1 ");
    const second = all.find((one) => one !== first)!;
    assertEquals(second.stderr, "");
    first.kill();
    await whoPrints([second], "poll");
    const third = start("leader.ts");
    second.kill("SIGTERM");
    assertEquals((await second.exited).code, 0, second.stderr);
    await whoPrints([third], "poll");
    const polls = [first, second, third].flatMap(({ stderr }) =>
      [...stderr.matchAll(/poll (\d+)/g)].map(([, number]) => Number(number))
    );
    // A number may be missing, because a leader can be killed before it prints its last poll.
    const sorted = [...polls].sort((a, b) => a - b);
    assertEquals(polls, sorted, "one after another");
  },
);

example("leader: it can start while Redis is down", async (start, env) => {
  await using own = await startRedis();
  env.REDIS_URL = own.url;
  await own.kill();
  const leader = start("leader.ts");
  await whoPrints([leader], "Cannot acquire");
  await own.restart();
  await whoPrints([leader], "poll 1 ");
});

example(
  "cron job: another server runs the job if the first one is killed",
  async (start) => {
    const hosts = [1, 2, 3].map(() => start("cron_job.ts"));
    const first = await whoPrints(hosts, "wrote page 1");
    first.kill();
    const others = hosts.filter((host) => host !== first);
    // After the others have finished, a host with a slow clock finds that the job is done.
    const exits = await Promise.all(others.map((host) => host.exited));
    const late = start("cron_job.ts");
    exits.push(await late.exited);
    assertEquals(exits.map(({ code }) => code), [0, 0, 0], printed(hosts));
    const output = printed([...others, late]);
    assertEquals(count(output, /wrote page/g), 3, output);
    assertEquals(count(output, /has 3 pages/g), 3, output);
  },
);

example(
  "cron job: it runs at both midnights around the start of summer time",
  async (_start, env, scripts) => {
    // This test needs its own server, because another test may use the key of one of these days.
    await using own = await startRedis();
    env.REDIS_URL = own.url;
    env.TZ = "Europe/London";
    const file = new URL("cron_job_at.ts", import.meta.url);
    // In UTC, both midnights are on 28 March.
    const midnights = ["2027-03-28T00:00+00:00", "2027-03-29T00:00+01:00"];
    for (const midnight of midnights) {
      const host = scripts.use(spawnScript(file, [midnight], env));
      assertEquals((await host.exited).code, 0, host.stderr);
      assertMatch(host.stderr, /wrote page 3/);
      assertMatch(host.stderr, new RegExp(`of ${midnight.slice(0, 10)} has`));
    }
  },
);

example(
  "Deno.cron: each tick runs once, also on a server whose timer is early or late",
  async (_start, env, scripts) => {
    const file = new URL("deno_cron_at.ts", import.meta.url);
    const fireAt = async (time: string) => {
      const host = scripts.use(spawnScript(file, [`2027-01-01T${time}Z`], env));
      assertEquals((await host.exited).code, 0, host.stderr);
      return host.stderr;
    };
    const first = await Promise.all(
      ["02:59:59.990", "03:00:00.005"].map(fireAt),
    );
    const later = [await fireAt("03:00:40"), await fireAt("03:01:00")];
    assertEquals(first.join(""), "report of 2027-01-01T03:00\n");
    assertEquals(later, ["", "report of 2027-01-01T03:01\n"]);
  },
);

example(
  "Deno.cron: a slow run makes the next tick skip, and is restarted if its server dies",
  async (_start, env, scripts) => {
    // This test needs its own server, because it keeps the job's lock.
    await using own = await startRedis();
    env.REDIS_URL = own.url;
    const file = new URL("deno_cron_at.ts", import.meta.url);
    const fireAt = (time: string, REPORT_MS = "0") =>
      scripts.use(
        spawnScript(file, [`2027-01-01T${time}Z`], { ...env, REPORT_MS }),
      );
    const slow = fireAt("03:00:00", "600000");
    await whoPrints([slow], "report of");
    const next = [fireAt("03:01:00"), fireAt("03:01:00")];
    await Promise.all(next.map((host) => host.exited));
    assertEquals(printed(next), "skipped 2027-01-01T03:01\n");

    slow.kill();
    await slow.exited;
    // The job's lock has to expire first, or the next server would skip the run.
    const keys = ["lock:report", "lock:cron:report:2027-01-01T03:00"];
    const [jobMs, tickMs] = await Promise.all(
      keys.map(async (key) => Number(await own.command("PTTL", key))),
    );
    assert(jobMs < tickMs * 2 / 3, `${jobMs} ms and ${tickMs} ms are left`);
    await own.command("DEL", ...keys);
    const others = [fireAt("03:00:30"), fireAt("03:00:30")];
    await Promise.all(others.map((host) => host.exited));
    assertEquals(printed(others), "report of 2027-01-01T03:00\n");
  },
);

example("node-cron: each run happens on one server", async (start, env) => {
  env.SCHEDULE = "* * * * * *";
  const servers = [1, 2].map(() => start("node_cron.ts"));
  const runs = () => printed(servers).match(/run of .*/g) ?? [];
  await until("it ran twice", () => new Set(runs()).size >= 2);
  assertEquals(runs().length, new Set(runs()).size, printed(servers));
});

example("withdrawal: two servers never overdraw an account", async (start) => {
  await server.command("SET", "balance:ann", 100);
  const programs = [start("withdrawal.ts"), start("withdrawal.ts")];
  const urls = await Promise.all(programs.map(addressOf));
  const withdraw = async (index: number) => {
    for (;;) {
      const url = `${urls[index % 2]}/?account=ann&amount=30`;
      const { status } = await request(url, { method: "POST" });
      if (status !== 423) return status;
    }
  };
  const calls = Array.from({ length: 12 }, (_, index) => withdraw(index));
  const statuses = await Promise.all(calls);
  assertEquals(statuses.filter((status) => status === 200).length, 3);
  assertEquals(statuses.filter((status) => status === 409).length, 9);
  assertEquals(await server.command("GET", "balance:ann"), "10");
});

example(
  "withdrawal: it replies with 503 while Redis is down, and recovers after a restart or a failover",
  async (start, env) => {
    await using own = await startRedis();
    await using address = await startProxy(own.port);
    env.REDIS_URL = address.url;
    const program = start("withdrawal.ts");
    const url = await addressOf(program);
    const withdraw = async () =>
      (await request(`${url}/?account=ann&amount=30`, { method: "POST" }))
        .status;
    assertEquals((await request(`${url}//`)).status, 409);
    assertEquals(await withdraw(), 409);
    await own.kill();
    assertEquals(await withdraw(), 503);
    await own.restart();
    await own.command("SET", "balance:ann", 100);
    await until("it works", async () => await withdraw() === 200);
    // Simulate a failover that leaves the old connections open.
    await using next = await startRedis();
    await next.command("SET", "balance:ann", 100);
    await own.command("REPLICAOF", next.host, next.port);
    address.moveTo(next.port);
    await until("it has moved", async () => await withdraw() === 200);
    program.kill();
    await program.exited;
  },
);

example(
  "workers: a job stays in the list until it is done, even if its worker is killed",
  async (start) => {
    const jobs = ["ann:1", "ann:2", "bob:1", "bob:2", "cid:1", "dan:1"];
    await server.command("RPUSH", "jobs", ...jobs);
    const first = start("worker_pool.ts");
    await whoPrints([first], "begin ann:1");
    first.kill();
    await first.exited;
    // On a busy machine, the first worker may have finished every job before it was killed.
    jobs.push("fay:1");
    await server.command("RPUSH", "jobs", "fay:1");
    const second = start("worker_pool.ts");
    await whoPrints([second], "begin");
    second.kill("SIGTERM");
    assertEquals((await second.exited).code, 0, second.stderr);
    assertMatch(second.stderr, /stopped/);
    const third = start("worker_pool.ts");
    await until(
      "all is done",
      async () => await server.command("LLEN", "jobs") === 0,
    );
    const output = printed([first, second, third]);
    for (const job of jobs) assertMatch(output, new RegExp(`done ${job}\n`));
    // After SIGTERM, a worker finishes every job that it has started.
    const begun = count(second.stderr, /begin/g);
    assertEquals(count(second.stderr, /done/g), begun, second.stderr);
    // An account with many jobs doesn't hold up the other accounts.
    const many = Array.from({ length: 120 }, (_, index) => `ann:${index}`);
    await server.command("RPUSH", "jobs", ...many, "eve:1");
    await whoPrints([third], "done eve:1");
    const left = await server.command("LLEN", "jobs") as number;
    assert(left > 100, `${left} left`);
  },
);

example(
  "cache: only one request loads the value, which is reused until it is deleted",
  async (start) => {
    const programs = [start("cache.ts"), start("cache.ts")];
    const urls = await Promise.all(programs.map(addressOf));
    const get = async (index: number) => {
      const { status, text } = await request(`${urls[index % 2]}/rates/EUR`);
      assertEquals(status, 200, printed(programs));
      return text;
    };
    const all = await Promise.all(Array.from({ length: 40 }, (_, i) => get(i)));
    assertEquals(new Set(all).size, 1);
    assertEquals(count(printed(programs), /load EUR/g), 1);
    const init = { method: "DELETE" };
    assertEquals((await request(`${urls[0]}/rates/EUR`, init)).status, 204);
    assert(await get(1) !== all[0], "still the old rates");
    assertEquals(count(printed(programs), /load EUR/g), 2);
    // After SIGTERM, a server finishes its running request before it exits.
    const last = request(`${urls[0]}/rates/CHF`);
    await whoPrints(programs, "load CHF");
    programs[0].kill("SIGTERM");
    assertEquals((await last).status, 200);
    assertEquals((await programs[0].exited).code, 0, programs[0].stderr);
  },
);

example(
  "while Redis is unresponsive, the cache serves its old value, and the leader and workers can stop",
  async (start, env) => {
    await using own = await startRedis();
    env.REDIS_URL = own.url;
    const cache = start("cache.ts");
    const leader = start("leader.ts");
    const workers = start("worker_pool.ts");
    await own.command("RPUSH", "jobs", "ann:1");
    await whoPrints([workers], "done ann:1");
    const url = `${await addressOf(cache)}/rates/EUR`;
    const before = await request(url);
    assertEquals(before.status, 200, cache.stderr);
    await whoPrints([leader], "poll 1 ");
    own.freeze();
    leader.kill("SIGTERM");
    workers.kill("SIGTERM");
    assertEquals([await request(url), await request(url)], [before, before]);
    assertEquals((await leader.exited).code, 0, leader.stderr);
    cache.kill("SIGTERM");
    assertEquals((await cache.exited).code, 0, cache.stderr);
    await whoPrints([workers], "stopped");
  },
);

example(
  "chat: each prompt is followed by its reply, even if a server is killed",
  async (start) => {
    const programs = [start("chat_turns.ts"), start("chat_turns.ts")];
    const urls = await Promise.all(programs.map(addressOf));
    const post = (index: number, body: string) =>
      request(`${urls[index]}/chats/7`, { method: "POST", body });
    // A client hangs up in the middle of its request.
    const half = connect(Number(new URL(urls[1]).port), "127.0.0.1").resume();
    half.end(
      "POST /chats/7 HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\nhalf",
    );
    await once(half, "close");
    const posts = ["a", "b", "c", "d"].map((text, i) => post(i % 2, text));
    await Promise.all(posts);
    // On a busy machine, the polls below may miss the time in which the lock is held.
    let hasReplied = false;
    const lost = post(0, "e").then(() => hasReplied = true, () => {});
    await until(
      "it answers",
      () => hasReplied || server.command("EXISTS", "lock:chat:7"),
    );
    programs[0].kill();
    await lost;
    assertEquals((await post(1, "f")).text, "You said: f\n");
    const history = await server.command("LRANGE", "chat:7", 0, -1) as string[];
    for (let i = 0; i < history.length; i += 2) {
      assertEquals(history[i + 1], `You said: ${history[i]}`);
    }
    const prompts = history.filter((_, i) => i % 2 === 0).sort().join("");
    assertMatch(prompts, /^abcde?f$/);
  },
);

example(
  "tenants: at most two calls run for each tenant and four in total, even if a process is killed",
  async (start, env, scripts) => {
    const calls: string[] = [];
    const { promise: isFull, resolve: fill } = Promise.withResolvers<void>();
    env.API_URL = await serve(scripts, async ({ url, socket }) => {
      const tenant = url!.split("=")[1];
      calls.push(tenant);
      if (calls.length === 4) fill();
      assert(calls.length <= 4, `${calls}`);
      assert(calls.filter((one) => one === tenant).length <= 2, `${calls}`);
      // A call finishes when it gets its reply, or when its process is killed.
      const closed = new Promise((done) => socket.once("close", done));
      await Promise.race([closed, isFull.then(() => sleep(50))]);
      calls.splice(calls.indexOf(tenant), 1);
      return "done";
    });
    const first = start("tenant_limit.ts", "ann", "bob", "cid");
    await whoPrints([first], "done");
    first.kill();
    const others = [1, 2].map(() =>
      start("tenant_limit.ts", "ann", "bob", "cid")
    );
    await Promise.all(others.map(({ exited }) => exited));
    for (const { stderr } of others) {
      assertEquals(count(stderr, /200 done/g), 15, stderr);
    }
  },
);

example(
  "stream: the lock lasts until the stream ends, fails or is cancelled",
  async (start) => {
    const program = start("stream.ts");
    const url = `${await addressOf(program)}/chats/streamed`;
    // Without a release, the lock would outlast this limit by far.
    const untilFree = () =>
      until(
        "the lock is released",
        async () => !await server.command("EXISTS", "lock:chat:streamed"),
        10_000,
      );
    const post = (body: string) => request(url, { method: "POST", body });

    assertEquals(await post("a b c"), { status: 200, text: "a\nb\nc\n" });
    await untilFree();

    await post("a fail").catch(() => {});
    await whoPrints([program], "The model failed");
    await untilFree();

    const client = connect(Number(new URL(url).port), "127.0.0.1");
    const endless = "word ".repeat(2_000);
    client.write(
      "POST /chats/streamed HTTP/1.1\r\nHost: h\r\n" +
        `Content-Length: ${endless.length}\r\n\r\n${endless}`,
    );
    await once(client, "data");
    assertEquals((await post("too early")).status, 423);
    client.destroy();
    await untilFree();
    assertEquals((await post("again")).text, "again\n");
  },
);

example(
  "stream: a second signal doesn't cut a running stream short",
  async (start) => {
    const program = start("stream.ts");
    const url = `${await addressOf(program)}/chats/stopping`;
    const headers = { connection: "close" };
    const body = "word ".repeat(15) + "end";
    const response = await fetch(url, { method: "POST", body, headers });
    program.kill("SIGTERM");
    await until(
      "it accepts no new connection",
      () =>
        request(url.replace("chats", "other")).then(() => false, () => true),
    );
    program.kill("SIGTERM");
    assertMatch(await response.text(), /end\n$/);
    assertEquals((await program.exited).code, 0, program.stderr);
  },
);

example(
  "serve.ts: a shutdown waits for work that outlasts its client, and for the work that this starts",
  async (start) => {
    const steps = ["handler", "stream", "refresh"];
    for (const step of steps) {
      await server.command("SET", `lock:${step}`, "test");
    }
    const program = start("../tests/project/examples/abandoned_work.ts");
    const url = await addressOf(program);
    const untilQueued = (step: string) =>
      until(
        `the ${step} waits`,
        () => server.command("EXISTS", `{lock:${step}}:line`),
      );
    await abandonRequest(url, () => untilQueued("handler"));
    program.kill("SIGTERM");
    await untilClosed(url);
    for (const step of steps) {
      await untilQueued(step);
      await server.command("DEL", `lock:${step}`);
    }
    assertEquals((await program.exited).code, 0, program.stderr);
    assertEquals(program.stderr.match(/(?<=^finished ).*/gm), steps);
  },
);

if (missing) {
  for (const [name] of scenarios) test.unavailable(name, missing);
} else {
  before(async () => void (server = await startRedis()));
  after(() => server.stop());
  // These tests mostly wait for leases, so they run concurrently, in two groups to suit two cores.
  test.sideBySide(scenarios.slice(0, 7));
  test.sideBySide(scenarios.slice(7));
}
