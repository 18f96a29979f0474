/** Why a server can't be used, in words. */
import { assertEquals } from "@std/assert";

import { inspectLock, LockBackendError, redlock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../tests/support/test.ts";
import { whenReady } from "../src/commands/keep.ts";
import { reasonOf, unavailable } from "../src/servers/unavailable.ts";

test("the reason is not taken from the name of a key", () => {
  for (const key of ["renew-certificate", "job:EXPORT", "invalid password"]) {
    const text =
      `Cannot acquire "${key}": no answer from the server in 5000 ms`;
    assertEquals(reasonOf(new LockBackendError(key, text)), "no answer");
  }
});

test("the reason is not taken from a name in the server's reply", () => {
  const text = 'database "certificates" does not exist';
  const error = Object.assign(new Error(text), { code: "3D000" });
  assertEquals(reasonOf(error), "it has no such database (3D000)");
});

test("a quorum has the reason of its first server that failed", () => {
  const silent = new LockBackendError("k", "no answer from the server");
  const cause = new AggregateError([silent], "servers 1 and 2 of 3 failed");
  assertEquals(
    reasonOf(new LockBackendError("k", "failed", cause)),
    "no answer",
  );
});

test("the reason is not taken from the path of a socket", () => {
  const error = Object.assign(new Error("connect ENOENT issuer.sock"), {
    code: "ENOENT",
  });
  assertEquals(reasonOf(error), "there is no such socket (ENOENT)");
});

test("each server of a quorum that failed is named with its own reason", async () => {
  const members = [memory(), memory(), memory()];
  const failing = (reply: string) => (key: string) =>
    Promise.reject(new LockBackendError(key, "failed", undefined, reply));
  members[0].inspect = failing("LOADING");
  members[2].inspect = failing("OOM");
  const on = redlock(members);
  const error = await inspectLock(on, "k").catch((error) => error);
  const servers = { on, names: ["a", "b", "c"], settle: async () => {} };
  assertEquals(
    unavailable(servers, error).message,
    "too few of the servers can be asked: " +
      "a: it is still loading its data (LOADING); c: it is out of memory (OOM)",
  );
});

test("a server that hangs up before the first write has closed the connection", () => {
  const error = Object.assign(new Error("write EPIPE"), { code: "EPIPE" });
  assertEquals(reasonOf(error), "the connection was closed (EPIPE)");
});

test("a reply with the word ERR has its reason, and is no closed connection", () => {
  const reasons = {
    "ERR max number of clients reached": "it has no connection left",
    "ERR max requests limit exceeded": "its limit of requests is exceeded",
    "ERR unknown command 'ping', with args": "it does not know PING",
    "ERR of another kind": "it answers with an error (ERR)",
  };
  for (const [text, reason] of Object.entries(reasons)) {
    const cause = new Error(text);
    const ofLibrary = new LockBackendError("k", "failed", cause, "ERR");
    assertEquals([reasonOf(cause), reasonOf(ofLibrary)], [reason, reason]);
  }
});

test("a certificate for another host is not called untrusted", () => {
  const code = "ERR_TLS_CERT_ALTNAME_INVALID";
  const error = Object.assign(new Error("Hostname/IP does not match"), {
    code,
  });
  assertEquals(reasonOf(error), "its certificate is for another host name");
});

test("a database that the user may not select is named as the cause", () => {
  const error = new Error("NOPERM No permissions to access database");
  assertEquals(reasonOf(error), "this user may not use this database (NOPERM)");
});

test("a server that takes no writes for now says why", () => {
  assertEquals(
    ["BUSY x", "NOREPLICAS x"].map((it) => reasonOf(new Error(it))),
    [
      "somebody's script keeps it busy (BUSY)",
      "it has too few replicas to take writes (NOREPLICAS)",
    ],
  );
});

const refusal = (code: string, routine: string) =>
  new LockBackendError(
    "k",
    "failed",
    Object.assign(new Error(), { code, routine }),
    code,
  );

test("a right that is missing at a later login is not that to the schema", () => {
  assertEquals(
    reasonOf(refusal("42501", "CheckMyDatabase")),
    "this user may not connect to the database (42501)",
  );
});

test("a database that is being swapped is asked again", async () => {
  const errors = [
    refusal("3D000", "InitPostgres"),
    refusal("42501", "CheckMyDatabase"),
    refusal("42501", "aclcheck_error"),
  ];
  let count = 0;
  await whenReady(() => Promise.reject(errors[count++]));
  assertEquals(count, 3);
});

test("what a pooler refuses has a reason, without the names in its message", () => {
  const reasons = {
    "no such database: secret": "it has no such database",
    "SASL authentication failed": "it refuses this user and password",
    "no more connections allowed": "it has no connection left",
    "server login has been failing, try again later":
      "it is a pooler that can't reach its server, or is refused by it",
    "query_wait_timeout":
      "it is a pooler that has no free connection to its server",
    "unsupported startup parameter: options":
      "it is a pooler that refuses a parameter of the URL",
    "something else": "it, or its pooler, has ended the connection",
  };
  for (const [message, reason] of Object.entries(reasons)) {
    const cause = Object.assign(new Error(message), { code: "08P01" });
    for (const reply of [undefined, "08P01"]) {
      const error = new LockBackendError("k", "failed", cause, reply);
      assertEquals(reasonOf(error), `${reason} (08P01)`);
    }
  }
});

test("a connection to PostgreSQL that was closed is not called silent", () => {
  const text = 'Cannot acquire "k": no answer from the server';
  const cause = new Error("Connection terminated unexpectedly");
  assertEquals(
    reasonOf(new LockBackendError("k", text, cause)),
    "the connection was closed",
  );
});

test("a dropped table or function of PostgreSQL points to SETUP", () => {
  for (const state of ["42P01", "42883"]) {
    const error = new LockBackendError("k", "failed", undefined, state);
    assertEquals(reasonOf(error).endsWith(`SETUP (${state})`), true);
  }
});
