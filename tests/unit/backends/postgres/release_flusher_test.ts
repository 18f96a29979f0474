/** Releases on PostgreSQL are flushed, and repeated if a crash may have undone them. */
import { assertEquals } from "@std/assert";

import { PostgresBackend } from "../../../../src/backends/postgres/backend.ts";
import type { PostgresAdapter } from "../../../../src/backends/postgres/clients/detect.ts";
import { echoing } from "../../../support/postgres/echoing.ts";
import { settle } from "../../../support/time/fake_clock.ts";
import {
  installFakeTime,
  testInFakeTime,
} from "../../../support/time/fake_time.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

/** A generated owner, because the release of a custom owner is never repeated. */
const owner = "5752d993abb0e548f211ea5e10007530@f39c4d5db88d1635";

testInFakeTime(
  "one statement flushes the releases that no later grant has flushed",
  async (clock) => {
    const written: unknown[] = [];
    const port: PostgresAdapter = {
      call(sql, holds) {
        if (/emit_message/.test(sql)) {
          written.push(JSON.parse(holds));
          return Promise.resolve("[]");
        }
        const isRelease = /release/.test(sql);
        const result = isRelease
          ? { verdict: "done", isHurried: true }
          : { granted: true };
        return Promise.resolve(JSON.stringify(result));
      },
      run: () => Promise.resolve(undefined),
    };
    const backend = new PostgresBackend(echoing(port));
    for (let i = 0; i < 20; i++) {
      const claim = { key: `k${i % 2}`, owner: `${i}`, ttlMs: 10_000 };
      clock.tick(1);
      await backend.tryAcquire(claim);
      await backend.release(claim);
    }
    await until("the last releases are flushed", () => written.length > 0);
    assertEquals(written, [[
      { key: "k0", owner: "18" },
      { key: "k1", owner: "19" },
    ]]);
  },
);

testInFakeTime(
  "a release that a crash may have undone is repeated when the server is back",
  async () => {
    const sent: string[] = [];
    const port: PostgresAdapter = {
      call(sql) {
        const [name] = /emit_message|release|withdraw/.exec(sql)!;
        sent.push(name);
        if (name === "emit_message") {
          const error = new Error("the database system is in recovery mode");
          return Promise.reject(Object.assign(error, { code: "57P03" }));
        }
        return Promise.resolve('{"verdict": "done", "isHurried": true}');
      },
      run: () => Promise.resolve(undefined),
    };
    await new PostgresBackend(echoing(port)).release({ key: "k", owner });
    await until("the release is repeated", () => sent.length === 3);
    assertEquals(sent, ["release", "emit_message", "withdraw"]);
  },
);

testInFakeTime(
  "a release is repeated if a standby or a full server can't confirm that it is durable",
  async () => {
    /** Returns the owners whose releases are repeated if the flush fails with `code`. */
    async function repeatedAfter(code: string): Promise<string[]> {
      const repeated: string[] = [];
      const port: PostgresAdapter = {
        call(sql, json) {
          if (/emit_message/.test(sql)) {
            return Promise.reject(Object.assign(new Error(), { code }));
          }
          if (/withdraw/.test(sql)) repeated.push(JSON.parse(json).owner);
          return Promise.resolve('{"verdict": "done", "isHurried": true}');
        },
        run: () => Promise.resolve(undefined),
      };
      const backend = new PostgresBackend(echoing(port));
      await backend.release({ key: "a", owner });
      // Another process may hold the lock with this owner by now.
      await backend.release({ key: "b", owner: "chosen" });
      await backend.waitForDiscards();
      return repeated;
    }
    for (const code of ["57P03", "XX000", "0A000", "53300", "40001"]) {
      assertEquals(await repeatedAfter(code), [owner], code);
    }
    assertEquals(await repeatedAfter("42501"), []);
  },
);

const FULL = {
  pg: "timeout exceeded when trying to connect",
  "postgres.js": "QUEUE_TIMEOUT: Waited more than 2 seconds for a connection",
};

for (const [client, text] of Object.entries(FULL)) {
  testInFakeTime(
    `no release is repeated because a pool of ${client} has no free connection`,
    async () => {
      const sent: string[] = [];
      const port: PostgresAdapter = {
        call(sql) {
          const [name] = /emit_message|release|withdraw/.exec(sql)!;
          sent.push(name);
          if (sent.length === 2) return Promise.reject(new Error(text));
          return Promise.resolve(
            name === "release"
              ? '{"verdict": "done", "isHurried": true}'
              : "[]",
          );
        },
        run: () => Promise.resolve(undefined),
      };
      await new PostgresBackend(echoing(port)).release({ key: "k", owner });
      await until("the flush is sent again", () => sent.length === 3);
      assertEquals(sent, ["release", "emit_message", "emit_message"]);
    },
  );
}

testInFakeTime(
  "no timer is left after shutdown, even if a flush was in flight",
  async (clock) => {
    const flushes: (() => void)[] = [];
    const port: PostgresAdapter = {
      call: (sql) =>
        /emit_message/.test(sql)
          ? new Promise((resolve) => flushes.push(() => resolve("[]")))
          : Promise.resolve('{"verdict": "done", "isHurried": true}'),
      run: () => Promise.resolve(undefined),
    };

    const backend = new PostgresBackend(echoing(port));
    await backend.release({ key: "first", owner: "o" });
    await until("a flush is in flight", () => flushes.length === 1);
    await backend.release({ key: "last", owner: "o" });
    const ending = backend.waitForDiscards();
    for (const finish of flushes) {
      finish();
      await settle();
    }
    await ending;
    assertEquals(clock.countTimers(), 0);
  },
);

test("a release is repeated if the server becomes unresponsive after it", async () => {
  const sent: string[] = [];
  const port: PostgresAdapter = {
    call(sql) {
      const [name] = /emit_message|release|withdraw/.exec(sql)!;
      sent.push(name);
      if (sent.length === 2) return new Promise(() => {});
      return name === "emit_message"
        ? Promise.reject(new Error("connect ECONNREFUSED"))
        : Promise.resolve('{"verdict": "done", "isHurried": true}');
    },
    run: () => Promise.resolve(undefined),
  };
  using clock = installFakeTime();
  await new PostgresBackend(echoing(port)).release({ key: "k", owner });
  await clock.tickAsync(6_000);
  assertEquals(sent, ["release", "emit_message", "emit_message", "withdraw"]);
});

test("a release uses at most two connections while the server waits for its standby", async () => {
  let flushes = 0;
  const port: PostgresAdapter = {
    call: (sql) =>
      /emit_message/.test(sql)
        ? new Promise(() => flushes++)
        : Promise.resolve('{"verdict": "done", "isHurried": true}'),
    run: () => Promise.resolve(undefined),
  };
  using clock = installFakeTime();
  await new PostgresBackend(echoing(port)).release({ key: "k", owner });
  await clock.tickAsync(60_000);
  assertEquals(flushes, 2);
});

test("after a freeze, the pool closes its idle connections before the flush takes one", async () => {
  const events: string[] = [];
  const port: PostgresAdapter = {
    call(sql) {
      if (!/emit_message/.test(sql)) {
        return Promise.resolve('{"verdict": "done", "isHurried": true}');
      }
      events.push("flushed");
      return Promise.resolve("[]");
    },
    run: () => Promise.resolve(undefined),
  };
  // Fake timers can't be overdue and run promises in between, so this test uses real ones.
  await new PostgresBackend(echoing(port)).release({ key: "k", owner });
  setTimeout(() => events.push("closed"), 70);
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 100);
  await until("both have happened", () => events.length === 2);
  assertEquals(events, ["closed", "flushed"]);
});

test("a slow flush at shutdown leaves no timer, although the regular flush has started meanwhile", async () => {
  const replies: ((undone: string) => void)[] = [];
  const port: PostgresAdapter = {
    call: (sql) =>
      /emit_message/.test(sql)
        ? new Promise((reply) => replies.push(reply))
        : Promise.resolve('{"verdict": "done", "isHurried": true}'),
    run: () => Promise.resolve(undefined),
  };
  using clock = installFakeTime();
  const backend = new PostgresBackend(echoing(port));
  await backend.release({ key: "k", owner });
  const ending = backend.waitForDiscards();
  await clock.tickAsync(100);
  assertEquals(replies.length, 2);
  replies[0]("[]");
  await ending;
  assertEquals(clock.countTimers(), 0);
});
