/**
 * The adapter for Bun's client restores lost subscriptions, and notices when the client is closed.
 */
import { assertEquals, assertRejects } from "@std/assert";

import {
  type BunClient,
  createBunAdapter,
} from "../../../../../src/backends/redis/clients/bun.ts";
import { testInFakeTime } from "../../../../support/time/fake_time.ts";
import { test } from "../../../../support/test.ts";
import { until } from "../../../../support/time/until.ts";

/** Fakes a connection of Bun's client, whose listeners accumulate even across reconnects. */
class FakeSubscriber implements BunClient {
  connected = true;
  isClosed = false;
  subscriptions = 0;
  onconnect: (() => void) | null = null;
  onclose: ((reason: unknown) => void) | null = null;
  readonly #listeners: ((message: string) => void)[] = [];

  send(): Promise<unknown> {
    return Promise.reject(new Error("NOPERM"));
  }

  connect(): Promise<void> {
    this.connected = true;
    this.onconnect?.();
    return Promise.resolve();
  }

  duplicate(): Promise<unknown> {
    throw new Error("It was called");
  }

  subscribe(_: string, listener: (message: string) => void): Promise<void> {
    this.#listeners.push(listener);
    this.subscriptions++;
    return Promise.resolve();
  }

  unsubscribe(): Promise<void> {
    if (this.#listeners.length === 0) throw new Error("Not in subscriber mode");
    this.#listeners.length = 0;
    return Promise.resolve();
  }

  /**
   * Like Bun before 1.4.4, this calls `onclose` even if it is null, and doesn't close a connection
   * that is still subscribed.
   */
  close(): void {
    this.isClosed = this.#listeners.length === 0;
    this.onclose!(new Error("Connection closed"));
  }

  publish(message: string): void {
    for (const listener of this.#listeners) listener(message);
  }
}

function listening(isConnected = true) {
  const subscribers: FakeSubscriber[] = [];
  const events: string[] = [];
  const client = {
    connected: true,
    send: () => Promise.reject(new Error("It was called")),
    duplicate() {
      const subscriber = new FakeSubscriber();
      subscriber.connected = isConnected;
      subscribers.push(subscriber);
      return Promise.resolve(subscriber);
    },
  };
  const close = createBunAdapter(client).listen!("channel", {
    onMessage: (message) => events.push(message),
    onReady: () => events.push("ready"),
    onFail: () => events.push("failed"),
    onConnectionLost: () => events.push("cut"),
    onClosed: () => events.push("closed"),
  });
  const ready = (times: number) =>
    until(
      `ready ${times} times`,
      () => events.filter((what) => what === "ready").length === times,
    );
  return { client, subscribers, events, close, ready };
}

testInFakeTime(
  "Bun's client: after a reconnect it subscribes again, and receives each message once",
  async (clock) => {
    const { subscribers, events, close, ready } = listening();
    await ready(1);
    subscribers[0].publish("one");
    subscribers[0].onconnect!();
    await ready(2);
    for (const subscriber of subscribers) subscriber.publish("two");
    assertEquals(events, ["ready", "one", "cut", "ready", "two"]);
    close();
    await until(
      "both connections are closed",
      () => subscribers.every((subscriber) => subscriber.isClosed),
    );
    assertEquals([subscribers.length, clock.countTimers()], [2, 0]);
  },
);

testInFakeTime(
  "Bun's client: a connection that stops reconnecting is replaced",
  async (clock) => {
    const { subscribers, events, close, ready } = listening();
    await ready(1);
    subscribers[0].onclose!(new Error("Connection has failed"));
    await ready(2);
    subscribers[1].publish("heard");
    assertEquals(events, ["ready", "cut", "ready", "heard"]);
    assertEquals(subscribers[0].isClosed, true);
    close();
    await until("the connection is closed", () => subscribers[1].isClosed);
    assertEquals([subscribers.length, clock.countTimers()], [2, 0]);
  },
);

testInFakeTime(
  "Bun's client: the subscription lasts only while the client is connected",
  async (clock) => {
    const { client, subscribers, events, ready } = listening();
    await ready(1);
    client.connected = false;
    await until("the connection is closed", () => subscribers[0].isClosed);
    assertEquals([events, clock.countTimers()], [["ready", "failed"], 0]);
  },
);

testInFakeTime(
  "Bun's client: a duplicate that is not connected yet gets connected, and subscribes once",
  async () => {
    const { subscribers, events, close, ready } = listening(false);
    await ready(1);
    assertEquals([events, subscribers[0].subscriptions], [["ready"], 1]);
    close();
  },
);

testInFakeTime(
  "Bun's client: a duplicate that arrives after the subscription has ended is closed",
  async () => {
    const { subscribers, events, close } = listening();
    close();
    await until("the connection is closed", () => subscribers[0].isClosed);
    assertEquals([events, subscribers[0].subscriptions], [[], 0]);
  },
);

test("Bun's client counts as closed once it has failed, until it is connected again", async () => {
  const client = {
    connected: true,
    send: () => Promise.reject(new Error("Connection has failed")),
    duplicate: () => Promise.reject(new Error("Connection has failed")),
  };
  const port = createBunAdapter(client);
  assertEquals(port.isClosed!(), false);
  client.connected = false;
  assertEquals(port.isClosed!(), false, "it may come back by itself");
  await assertRejects(async () => await port.setIfAbsent("k", "o", "EX", 1));
  assertEquals(port.isClosed!(), true);
  client.connected = true;
  assertEquals(port.isClosed!(), false);
});

test("Bun's client: an earlier failure doesn't make it count as closed during a later reconnect", async () => {
  const client = {
    connected: false,
    send: () =>
      client.connected
        ? Promise.resolve(1)
        : Promise.reject(new Error("Connection has failed")),
  };
  const port = createBunAdapter(client as never);
  await port.eval("return 1", [], []).catch(() => {});
  assertEquals(port.isClosed!(), true);
  client.connected = true;
  await port.eval("return 1", [], []);
  client.connected = false;
  assertEquals(port.isClosed!(), false);
});
