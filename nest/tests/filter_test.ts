/** The response to a request whose lock is taken. */
import { assert, assertEquals, assertThrows } from "@std/assert";
import { Controller, Get, Module, Res, UseFilters } from "@nestjs/common";
import { APP_FILTER } from "@nestjs/core";
import type { ServerResponse } from "node:http";
import { lastValueFrom, type Observable } from "rxjs";

import { acquireLock } from "@dreamer/utils/lock";
import {
  after,
  test as watchedTest,
  timersEnd,
} from "../../tests/support/test.ts";
import {
  LockedError,
  LockNotAcquiredFilter,
  memory,
  redisMutexLockAdapter,
} from "../mod.ts";
import { decorate } from "./decorate.ts";
import { startApp } from "./http_app.ts";
import { warningsOf } from "./warnings.ts";

after(timersEnd);

function test(name: string, fn: () => unknown): void {
  watchedTest(name, fn, {
    allowTimers: "they are checked after the last test",
  });
}

test("LockNotAcquiredFilter responds with 423 or 409, and sets Retry-After", async () => {
  const here = memory();
  await acquireLock(here, "taken", { ttl: 30 });
  class Reports {
    async named(response: ServerResponse): Promise<void> {
      response.setHeader("Content-Type", "text/csv");
      await acquireLock(here, "taken", { errorMessage: "Being written" });
    }
    async plain(): Promise<void> {
      await acquireLock(here, "taken");
    }
    async secret(): Promise<void> {
      await redisMutexLockAdapter({ client: here }).withLock(
        "user:7",
        () => this.nested(),
      );
    }
    nested(): Promise<unknown> {
      const options = { retryOptions: { retries: 0 } };
      return redisMutexLockAdapter({ client: here }).lock("user:7", options);
    }
    broken(): Promise<void> {
      return Promise.reject(new Error("a fault"));
    }
  }
  decorate(Reports, "named", Get("/named"));
  Res({ passthrough: true })(Reports.prototype, "named", 0);
  decorate(Reports, "plain", Get("/plain"));
  const filter = new LockNotAcquiredFilter({ status: 409 });
  decorate(Reports, "secret", Get("/secret"), UseFilters(filter));
  decorate(Reports, "broken", Get("/broken"));
  Controller()(Reports);
  class AppModule {}
  Module({
    controllers: [Reports],
    providers: [{ provide: APP_FILTER, useClass: LockNotAcquiredFilter }],
  })(AppModule);
  const { app, url } = await startApp(AppModule);
  try {
    const named = await fetch(`${url}/named`);
    assertEquals(named.status, 423);
    assertEquals(named.headers.get("Retry-After"), "1");
    assert(named.headers.get("Content-Type")?.startsWith("application/json"));
    assertEquals(await named.json(), {
      statusCode: 423,
      message: "Being written",
      error: "Locked",
    });
    const plain = await (await fetch(`${url}/plain`)).json();
    assertEquals(plain.message, MESSAGE);
    const secret = await fetch(`${url}/secret`);
    assertEquals(secret.status, 409);
    assertEquals(await secret.json(), {
      statusCode: 409,
      message: "Operation in progress, please try again later",
      error: "Conflict",
    });
    const broken = await fetch(`${url}/broken`);
    assertEquals(broken.status, 500);
    await broken.body?.cancel();
  } finally {
    await app.close();
  }
});

/** Imitates the `ArgumentsHost` that NestJS passes to a filter. */
function hostOf(type: string, context: unknown, client?: unknown) {
  return {
    getType: () => type,
    switchToHttp: () => ({ getResponse: () => context }),
    switchToRpc: () => ({ getContext: () => context }),
    switchToWs: () => ({
      getClient: () => client,
      getPattern: () => "withdraw",
    }),
  };
}

const TAKEN = new LockedError("LOCKED", ["user:7"], "app:lock-user:7", 400);
const MESSAGE = "Operation in progress, please try again later";
const PAYLOAD = {
  status: "error",
  message: MESSAGE,
  code: "LOCKED",
  retryAfterMs: 400,
};

test("LockNotAcquiredFilter can write to Node's raw response, as in a Fastify middleware", () => {
  const sent: unknown[] = [];
  const response = {
    writeHead: (status: number, headers: Record<string, string>) =>
      sent.push(status, headers["Retry-After"]),
    end: (body: string) => sent.push(JSON.parse(body).message),
  };
  new LockNotAcquiredFilter().catch(TAKEN, hostOf("http", response));
  assertEquals(sent, [423, "1", MESSAGE]);
});

test("LockNotAcquiredFilter throws an error with a code for GraphQL", () => {
  const filter = new LockNotAcquiredFilter({ status: 409 });
  const error = assertThrows(
    () => filter.catch(TAKEN, hostOf("graphql", {})),
    Error,
    MESSAGE,
  );
  const { extensions } = error as Error & { extensions?: unknown };
  assertEquals(extensions, { code: "CONFLICT", retryAfterMs: 400 });
  assert(
    !String(error.stack).includes("user:7"),
    "the stack reveals the resource",
  );
});

test("LockNotAcquiredFilter replies to a microservice call like an RpcException", async () => {
  const filter = new LockNotAcquiredFilter();
  const errorFor = (context: unknown) =>
    lastValueFrom(filter.catch(TAKEN, hostOf("rpc", context)) as Observable<0>)
      .catch((payload) => payload);
  assertEquals(await errorFor({ getArgs: () => [] }), PAYLOAD);
  // With gRPC, the context is a metadata object, and error codes are numbers.
  const metadata = { getMap: () => ({}) };
  assertEquals(await errorFor(metadata), { code: 10, message: MESSAGE });
});

test("LockNotAcquiredFilter logs a refusal in a microservice, because an event gets no reply", () => {
  const filter = new LockNotAcquiredFilter();
  const warningsFor = (context: unknown) =>
    warningsOf(() => filter.catch(TAKEN, hostOf("rpc", context)));
  const warnings = warningsFor({ getArgs: () => [] });
  assertEquals(warnings.length, 1);
  assert(warnings[0].includes('"app:lock-user:7" is taken'), warnings[0]);
  // Every gRPC call gets a reply.
  assertEquals(warningsFor({ getMap: () => ({}) }), []);
});

test("LockNotAcquiredFilter sends an exception to WebSockets and Socket.IO", () => {
  const filter = new LockNotAcquiredFilter();
  const sent: unknown[] = [];
  const emit = (event: string, data: unknown) => sent.push({ event, data });
  const send = (text: string) => sent.push(JSON.parse(text));
  filter.catch(TAKEN, hostOf("ws", {}, { emit, send }));
  const local = () => sent.push("an event that only this process sees");
  filter.catch(TAKEN, hostOf("ws", {}, { readyState: 1, emit: local, send }));
  const data = { ...PAYLOAD, cause: { pattern: "withdraw" } };
  assertEquals(sent, [
    { event: "exception", data },
    { event: "exception", data },
  ]);
});

test("LockNotAcquiredFilter refuses a status other than 423 or 409", () => {
  const options = { status: 500 as 409 };
  assertThrows(
    () => new LockNotAcquiredFilter(options),
    RangeError,
    "status must be 423 or 409, got 500",
  );
});
