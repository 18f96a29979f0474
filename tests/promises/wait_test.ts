/** Waiting, in memory and through every client, with a real server behind. */
import { runtimeClients } from "../support/clients.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, timersEnd } from "../support/test.ts";
import { waitContract } from "../contracts/wait.ts";
import {
  inFakeMemory,
  inMemory,
  twoClients,
} from "../contracts/wait_worlds.ts";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(async () => {
  await server.stop();
  await timersEnd();
});

waitContract("memory", "called", inMemory);
waitContract("memory, fake clock", "called", inFakeMemory);

for (const { name, isCalled, open } of runtimeClients) {
  const way = isCalled ? "called" : "asking";
  waitContract(name, way, () =>
    twoClients(
      () => open(server.url),
      (_, ...args) => server.command(...args),
    ));
}
