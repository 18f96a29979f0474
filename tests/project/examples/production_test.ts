/** The parts of `examples/production.ts` work together, also through a rolling restart. */
import { assert, assertEquals, assertMatch, assertNotMatch } from "@std/assert";
import { readFileSync } from "node:fs";
import { Agent, request as send } from "node:http";

import type { Script } from "../../support/processes/process.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import {
  abandonRequest,
  addressOf,
  printed,
  request,
  startExample,
  whoPrints,
} from "./programs.ts";

const LEADER = "lock:leader:feed";

const start = ({ url }: { url: string }) =>
  startExample("production.ts", { REDIS_URL: url, ADMIN_PASSWORD: "secret" });

const leads = async (server: RedisServer, { pid }: Script) =>
  String(await server.command("GET", LEADER)).endsWith(` pid ${pid}`);

/** Two holders would produce the same number twice. */
function assertConsecutive(numbers: number[]): void {
  assertEquals(
    numbers.sort((a, b) => a - b),
    numbers.map((_, index) => index + 1),
  );
}

test(
  "a rolling restart fails no request, and never gives a lock to two servers",
  async () => {
    await using server = await startRedis();
    await using closing = new AsyncDisposableStack();
    const all: Script[] = [];
    const queued = (key: string) => server.command("ZCARD", `{${key}}:line`);
    // Each server queues before the next one starts, so the oldest one always leads.
    async function addServer(standbys: number) {
      all.push(closing.use(start(server)));
      await until(
        "the server leads or stands by",
        async () =>
          await server.command("EXISTS", LEADER) &&
          await queued(LEADER) === standbys,
      );
    }
    for (const standbys of [0, 1, 2]) await addServer(standbys);

    const tickets: number[] = [];
    for (let round = 0; round < 3; round++) {
      await addServer(3);
      const running = all.slice(round);
      const [old] = running;
      assert(await leads(server, old));
      // Make every server's request wait, so that the old server has one when it is told to stop.
      await server.command("SET", "lock:tickets", "the test", "PX", 600_000);
      const requests = running.map(async (program) =>
        request(`${await addressOf(program)}/tickets`, { method: "POST" })
      );
      await until(
        "the requests wait",
        async () => await queued("lock:tickets") === running.length,
      );
      old.kill("SIGTERM");
      old.kill("SIGINT");
      await server.command("DEL", "lock:tickets");
      for (const { status, text } of await Promise.all(requests)) {
        assertEquals(status, 200, printed(all));
        tickets.push(Number(text));
      }
      assertEquals((await old.exited).code, 0, old.stderr);
      assert(
        await leads(server, running[1]),
        "the next server has to wait for the lease",
      );
    }
    for (const program of all.slice(3).reverse()) {
      program.kill("SIGTERM");
      assertEquals((await program.exited).code, 0, program.stderr);
    }

    const polls = printed(all).match(/(?<=^poll )\d+/gm)!.map(Number);
    assert(polls.length >= 3, printed(all));
    assertConsecutive(polls);
    assertConsecutive(tickets);
    assertNotMatch(printed(all), /Error|danger|client-/);
    assertEquals(await server.command("EXISTS", LEADER, "lock:tickets"), 0);
  },
  { timeoutMs: 120_000 },
);

/** Makes a request for a ticket wait, by taking its lock. Resolves once it is in the queue. */
async function blockTicket(server: RedisServer, send: () => void) {
  await server.command("SET", "lock:tickets", "the test", "PX", 600_000);
  send();
  await until(
    "the request waits",
    () => server.command("EXISTS", "{lock:tickets}:line"),
  );
}

test("the server stops although a proxy keeps using its connection", async () => {
  await using server = await startRedis();
  await using program = start(server);
  const url = `${await addressOf(program)}/tickets`;
  const agent = new Agent({ keepAlive: true, maxSockets: 1 });
  const statuses = new Set<number | undefined>();
  const isServed = () =>
    new Promise<boolean>((resolve) =>
      send(url, { method: "POST", agent }, (response) => {
        statuses.add(response.statusCode);
        response.resume().on("end", () => resolve(true));
      }).on("error", () => resolve(false)).end()
    );
  let running: Promise<boolean> | undefined;
  await blockTicket(server, () => running = isServed());
  program.kill("SIGTERM");
  await server.command("DEL", "lock:tickets");
  assert(await running);
  let served = 0;
  while (served < 20 && await isServed()) served++;
  agent.destroy();
  assert(served < 20, "the server keeps serving the connection");
  assertEquals([...statuses], [200]);
  assertEquals((await program.exited).code, 0, program.stderr);
});

test("the server releases its locks and exits although a stream never ends", async () => {
  await using server = await startRedis();
  await using program = startExample(
    "../tests/project/examples/endless_ticket.ts",
    {
      REDIS_URL: server.url,
    },
  );
  const url = `${await addressOf(program)}/tickets`;
  await until("the server leads", () => leads(server, program));
  const { body } = await fetch(url, { method: "POST" });
  const reading = body!.pipeTo(new WritableStream()).catch(() => {});
  let waiting: ReturnType<typeof request> | undefined;
  await blockTicket(server, () => waiting = request(url, { method: "POST" }));
  program.kill("SIGTERM");
  assertEquals((await waiting!).status, 503, "a waiter gets a response");
  assertEquals((await program.exited).code, 0, program.stderr);
  assertEquals(await server.command("EXISTS", LEADER), 0);
  await reading;
});

test("the leader steps down while a request is still running", async () => {
  await using server = await startRedis();
  await using program = start(server);
  const url = `${await addressOf(program)}/tickets`;
  await until("the server leads", () => leads(server, program));
  let waiting: ReturnType<typeof request> | undefined;
  await blockTicket(server, () => waiting = request(url, { method: "POST" }));
  program.kill("SIGTERM");
  await until("it has stepped down", async () => !await leads(server, program));
  await server.command("DEL", "lock:tickets");
  assertEquals((await waiting!).status, 200, "releaseAll() came first");
  assertEquals((await program.exited).code, 0, program.stderr);
});

test("the shutdown waits for a request whose client has left", async () => {
  await using server = await startRedis();
  await using program = start(server);
  const url = `${await addressOf(program)}/tickets`;
  await until("the server leads", () => leads(server, program));
  await server.command("SET", "lock:tickets", "the test", "PX", 600_000);
  const isQueued = () => server.command("EXISTS", "{lock:tickets}:line");
  await abandonRequest(url, () => until("the request waits", isQueued));
  program.kill("SIGTERM");
  await until("it has stepped down", async () => !await leads(server, program));
  await server.command("DEL", "lock:tickets");
  assertEquals((await program.exited).code, 0, program.stderr);
  assertEquals(await server.command("GET", "tickets"), "1", program.stderr);
});

test("the shutdown handler lets the program's other handlers finish", async () => {
  await using server = await startRedis();
  await using program = startExample(
    "../tests/project/examples/slow_flush.ts",
    {
      REDIS_URL: server.url,
    },
  );
  // A response shows that the example has run to its end, where it adds its handler.
  await request(await addressOf(program));
  program.kill("SIGTERM");
  assertEquals((await program.exited).code, 0, program.stderr);
  assertMatch(program.stderr, /Flushed/);
});

test("serve.ts gives the other examples the same shutdown handler", () => {
  const handlerOf = (name: string) => {
    const file = new URL(`../../../examples/${name}`, import.meta.url);
    const source = readFileSync(file, "utf8").replace(/^ +/gm, "");
    const handler = /^async function finishRequests.*"SIGTERM", shutDown/ms
      .exec(source);
    assert(handler, `${name} has no shutdown handler`);
    return handler[0].replace(/locks(?=\))|client(?=\.)/g, "redis");
  };
  assertEquals(handlerOf("serve.ts"), handlerOf("production.ts"));
});

test("the status page shows the leader's label, but only after a login", async () => {
  await using server = await startRedis();
  await using program = start(server);
  const url = `${await addressOf(program)}/admin/locks?part=data`;
  await until("the server leads", () => leads(server, program));
  const open = (login: string) =>
    request(url, { headers: { authorization: `Basic ${btoa(login)}` } });
  assertEquals((await request(url)).status, 401);
  assertEquals((await open("admin:wrong")).status, 401);
  assertMatch((await open("admin:secret")).text, RegExp(`pid ${program.pid}`));
});

test("the server doesn't start on a Redis that evicts locks", async () => {
  const args = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];
  await using server = await startRedis({ args });
  await using program = start(server);
  assertEquals((await program.exited).code, 1);
  assertMatch(program.stderr, /danger redis-eviction/);
});

test("the server doesn't start with a wrong password", async () => {
  await using server = await startRedis({ password: "right" });
  await using program = start({ url: server.url.replace("right", "wrong") });
  assertEquals((await program.exited).code, 1);
  assertMatch(program.stderr, /danger connection/);
  assertNotMatch(program.stderr, /Listening/);
});

test(
  "the server doesn't start with a database that doesn't exist",
  async () => {
    await using server = await startRedis();
    await using program = start({ url: `${server.url}/99` });
    await whoPrints([program], "danger");
    assertMatch(program.stderr, /danger .* database/);
    assertEquals((await program.exited).code, 1);
  },
  { timeoutMs: 40_000 },
);

test("the server starts while Redis is unreachable, and leads once it is back", async () => {
  await using server = await startRedis();
  await using proxy = await startProxy(server.port);
  proxy.refuse(true);
  await using program = start(proxy);
  const url = await addressOf(program);
  assertMatch(program.stderr, /danger connection/);
  await whoPrints([program], `Cannot acquire "${LEADER}"`);
  proxy.refuse(false);
  await until("the server leads", () => leads(server, program));
  assertEquals(
    (await request(`${url}/tickets`, { method: "POST" })).status,
    200,
  );
  program.kill("SIGTERM");
  assertEquals((await program.exited).code, 0, program.stderr);
});
