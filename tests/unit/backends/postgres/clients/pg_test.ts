/** The adapter for `pg` subscribes only if its pool is open and can create a connection. */
import { assertEquals } from "@std/assert";

import { pgPool } from "../../../../../src/backends/postgres/clients/pg.ts";
import { testInFakeTime } from "../../../../support/time/fake_time.ts";
import { test } from "../../../../support/test.ts";
import { until } from "../../../../support/time/until.ts";

testInFakeTime("pg: closing the pool ends the subscription", async () => {
  const happened: string[] = [];
  class Client {
    readonly processID = 7;
    connect = () => Promise.resolve();
    query = () => Promise.resolve([{}, { rows: [{ is_direct: true }] }]);
    end = () => Promise.resolve(void happened.push("ended"));
    on(): void {}
  }
  const pool = {
    Client,
    ending: false,
    options: {},
    totalCount: 0,
    query: () => Promise.reject(new Error("not used")),
    connect: () => Promise.reject(new Error("not used")),
  };
  const close = pgPool(pool).listen!("lock:inbox:0123456789abcdef", {
    onMessage() {},
    onReady: () => pool.ending = true,
    onFail: (reason) => happened.push(String(reason)),
    onCut: () => happened.push("cut"),
    onClosed() {
      happened.push("closed");
      close();
    },
  });
  await until(
    "the connection has ended",
    () => happened.includes("ended"),
  );
  assertEquals(happened, ["ended", "closed"]);
});

test("waiters poll through a wrapper that has only the members of PgPool", () => {
  const unused = () => Promise.reject(new Error("not used"));
  const port = pgPool({ query: unused, connect: unused, totalCount: 0 });
  assertEquals(port.listen, undefined);
});
