/** Lists of locks end, as every call does, if the server is silent. */
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import { listLocks } from "@dreamer/utils/lock";
import { lockPage } from "@dreamer/utils/lock/page";
import { PostgresBackend } from "../../../src/backends/postgres/backend.ts";
import { test } from "../../support/test.ts";

test("listLocks() and the page report a silent PostgreSQL", async () => {
  const silence = () => new Promise<never>(() => {});
  const on = new PostgresBackend({ call: silence, run: silence });
  const request = new Request("http://127.0.0.1/?part=data");
  const ends: string[] = [];
  const clock = FakeTimers.install({
    toFake: ["performance", "setTimeout", "clearTimeout"],
  });
  try {
    listLocks(on, "*").next().catch((error) => ends.push(error.code));
    void lockPage(on)(request).then(({ status }) => ends.push(`${status}`));
    await clock.tickAsync(7_000);
  } finally {
    clock.uninstall();
  }
  assertEquals(ends.sort(), ["503", "LOCK_BACKEND"]);
});
