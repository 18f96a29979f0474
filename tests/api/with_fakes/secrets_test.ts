/** Passwords, URLs and owners are removed from the errors of clients. */
import { inspect } from "node:util";
import { assert, assertEquals, assertInstanceOf } from "@std/assert";

import { LockBackendError } from "@dreamer/utils/lock";
import { test } from "../../support/test.ts";

class ReplyError extends Error {
  override readonly name = "ReplyError";
}

function causeOf(cause: unknown): unknown {
  return new LockBackendError("k", "Cannot acquire", cause).cause;
}

test("an error without secrets becomes the cause unchanged", () => {
  const plain = Object.assign(new Error("connect ECONNREFUSED 127.0.0.1:1"), {
    code: "ECONNREFUSED",
    port: 1,
    cause: new TypeError("fetch failed"),
  });
  const all = new AggregateError([plain], "All failed");
  for (const error of [plain, all, "a text", 7]) {
    assert(causeOf(error) === error);
  }
});

test("a stack keeps the lines of scoped packages", () => {
  const stack = "Error: a\n" +
    "    at f (file:///app/node_modules/@dreamer/utils/lock.js:17:4)\n" +
    "    at https://jsr.io/lock.ts:1:2";
  const error = Object.assign(new Error("a"), { stack });
  assertEquals((causeOf(error) as Error).stack, stack);
  // Quotes in a password that wasn't encoded don't end the URL.
  assertEquals(causeOf(`To redis://:a"b'c@host:1`), "To <URL>");
});

test("passwords, URLs and owners are removed, however deeply they are nested", () => {
  const secret = "hunter2";
  const refused = () =>
    Object.assign(new ReplyError("WRONGPASS invalid password"), {
      code: "E",
      command: { name: "auth", args: ["user", secret] },
      args: [secret],
      input: `redis://:${secret}@db.internal:6379/0`,
      socket: { auth: secret },
      toJSON: () => secret,
    });
  const nested = Object.assign(new Error(`At https://me:${secret}@host/x`), {
    previousErrors: [refused()],
    lastNodeError: refused(),
    cause: new AggregateError([refused()], "all", { cause: refused() }),
  });
  const unknown = new ReplyError(
    `ERR unknown command 'X', with args beginning with: 'k' '${secret}'`,
  );
  for (const error of [refused(), nested, unknown]) {
    const cause = causeOf(error);
    const text = inspect(cause, { depth: Infinity, showHidden: true });
    assert(!text.includes(secret) && !text.includes("db.internal"), text);
    assertInstanceOf(cause, error.constructor as ErrorConstructor);
  }
  const cause = causeOf(refused()) as ReplyError & { code: string };
  assertEquals(
    [cause.name, cause.message, cause.code],
    ["ReplyError", "WRONGPASS invalid password", "E"],
  );
  assert(cause.stack?.includes("secrets_test"), "where it was thrown is left");
});

test("the parameters of a PostgreSQL statement are removed", () => {
  const error = Object.assign(new Error("canceling statement"), {
    where: `unnamed portal with parameters: $1 = '{"owner":"hunter2"}'`,
    query: "SELECT f(convert_from(decode('68756e74657232', 'hex'), 'UTF8'))",
  });
  const text = inspect(causeOf(error));
  assert(!/hunter2|68756e74657232/.test(text), text);
});

test("a token is removed from the error about an invalid header", () => {
  const text = `"Bearer \nhunter2" is an invalid header value`;
  assert(!inspect(causeOf(new TypeError(text))).includes("hunter2"));
});
