/** Sets up a single Redis server for the contracts of the features. */

import { type Backend, type LockEvent, redis } from "@dreamer/utils/lock";
import type { ClientKind } from "../../support/redis/clients.ts";
import { startProxy } from "../../support/network/proxy.ts";
import type { RedisServer } from "../../support/redis/server.ts";
import { sleep } from "../../support/time/sleep.ts";
import { until } from "../../support/time/until.ts";
import type { World as EventWorld } from "./event.ts";
import type { WaitWorld } from "./wait.ts";
import { twoClients } from "./wait_worlds.ts";

/** Opens two clients of one kind, which stand in for two processes. */
export function twoOnRedis(
  { open }: ClientKind,
  server: RedisServer,
): Promise<WaitWorld & AsyncDisposable> {
  return twoClients(
    () => open(server.url),
    (_, ...args) => server.command(...args),
  );
}

/** Opens one client whose connection can be cut. */
export async function cutFromRedis(
  { open }: ClientKind,
  server: RedisServer,
  onEvent: (event: LockEvent) => void,
): Promise<EventWorld> {
  const proxy = await startProxy(server.port);
  const { client, close } = await open(proxy.url, { offline: "fail" });
  const on = redis(client as Exclude<typeof client, Backend>, { onEvent });
  const isReachable = () =>
    on.inquire({ key: "k", owner: "o" }).then(() => true, () => false);
  return {
    on,
    pass: sleep,
    async fail(isDown: boolean) {
      proxy.refuse(isDown);
      if (isDown) proxy.cut();
      // Wait until the client has noticed that its connection is down, or up again.
      const what = isDown ? "cut" : "connected again";
      await until(what, async () => await isReachable() !== isDown);
    },
    async [Symbol.asyncDispose]() {
      await close();
      await proxy.stop();
    },
  };
}
