/** The adapter for Upstash removes owners from the client's errors, and knows that polls are billed. */
import { assert, assertEquals, assertFalse, assertRejects } from "@std/assert";

import { acquireLock, LockBackendError, redis } from "@dreamer/utils/lock";
import { test } from "../../support/test.ts";

test("upstash: neither an error nor its cause contains the owner", async () => {
  const owners: string[] = [];
  const client = {
    createScript: () => {},
    exec: ([name, ...words]: string[]) => {
      if (name !== "SET") return Promise.resolve(0);
      owners.push(words[1]);
      const command = JSON.stringify([name, ...words]);
      const text = `NOPERM this user, command was: ${command}`;
      return Promise.reject(
        Object.assign(new Error(text), { name: "Upstash" }),
      );
    },
  };
  const error = await assertRejects(
    () => acquireLock(client, "k"),
    LockBackendError,
    "NOPERM",
  );
  assertEquals(owners.length, 1);
  const { cause } = error;
  assert(cause instanceof Error);
  assertEquals([cause.name, cause.message], ["Upstash", "NOPERM this user"]);
  assertFalse(`${error.stack}${cause.stack}`.includes(owners[0]));
});

test("upstash: its polls are billed, and those of a command function are not", () => {
  const send = () => Promise.resolve(0);
  const clients = [{ createScript: () => {}, exec: send }, send];
  const queues = clients.map((client) => redis(client).queue!);
  assertEquals(queues.map(({ isMetered }) => isMetered), [true, false]);
});
