/**
 * The adapter for postgres.js detects a pooler, behind which LISTEN succeeds but no notification
 * arrives.
 */
import { assertEquals } from "@std/assert";

import { createPostgresJsOrBunAdapter } from "../../../../../src/backends/postgres/clients/sql_function.ts";
import { settle } from "../../../../support/time/fake_clock.ts";
import {
  installFakeTime,
  testInFakeTime,
} from "../../../../support/time/fake_time.ts";
import { test } from "../../../../support/test.ts";

testInFakeTime(
  "behind a pooler, postgres.js does not try to listen again immediately",
  async () => {
    let listened = 0;
    const client = {
      unsafe: () => Promise.resolve([]),
      begin() {},
      listen(_: string, __: () => void, onListen: () => void) {
        listened++;
        onListen();
        return Promise.resolve({ unlisten: () => Promise.resolve() });
      },
    };
    const port = createPostgresJsOrBunAdapter(client);
    const failed = () =>
      new Promise<string>((resolve) => {
        port.listen!("channel", {
          onMessage() {},
          onReady() {},
          onConnectionLost() {},
          onClosed() {},
          onFail: (reason) => resolve((reason as Error).message),
        });
      });
    assertEquals(await failed(), "No notifications arrive");
    assertEquals(await failed(), "No notifications arrive");
    assertEquals(listened, 1);
  },
);

for (const step of ["LISTEN", "the first notification"]) {
  test(`a process that is blocked during ${step} does not mistake the delay for a pooler`, async () => {
    using clock = installFakeTime();
    const later = (fn: () => void) => void setTimeout(fn, 0);
    /** Delivers a reply one turn after the timers that are due, like a socket. */
    const reply = (name: string, fn: () => void) =>
      later(() => {
        later(fn);
        if (name === step) clock.jump(1_050);
      });
    let notify = (_: string) => {};
    const client = {
      unsafe() {
        reply("the first notification", () => notify("hello"));
        return Promise.resolve([]);
      },
      begin() {},
      listen(_: string, onMessage: typeof notify, onListen: () => void) {
        notify = onMessage;
        reply("LISTEN", onListen);
        return Promise.resolve({ unlisten: () => Promise.resolve() });
      },
    };
    const outcome = new Promise((resolve) => {
      createPostgresJsOrBunAdapter(client).listen!("channel", {
        onMessage() {},
        onReady: () => resolve("ready"),
        onConnectionLost() {},
        onClosed() {},
        onFail: resolve,
      });
    });
    await clock.runAllAsync();
    assertEquals(await outcome, "ready");
  });
}

test("postgres.js keeps no listener after a refusal or a reconnect", async () => {
  for (const isRefused of [true, false]) {
    const channels: Record<string, unknown> = {};
    const listen = (name: string, fn: unknown) => {
      // After a reconnect, its unlisten() does not find the listener any more.
      channels[name] = { listeners: [{ fn }] };
      return isRefused
        ? Promise.reject(new Error("too many connections"))
        : Promise.resolve({ unlisten: () => Promise.resolve() });
    };
    const client = {
      unsafe: () => Promise.resolve([]),
      begin() {},
      listen: Object.assign(listen, { channels }),
    };
    const stop = createPostgresJsOrBunAdapter(client).listen!("channel", {
      onMessage() {},
      onReady() {},
      onConnectionLost() {},
      onClosed() {},
      onFail() {},
    });
    stop();
    await settle();
    assertEquals(channels, {});
  }
});
