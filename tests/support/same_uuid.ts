/** A story for each kind of server: a `uuid` is used again after it could not be written. */
import { assertEquals, assertRejects } from "@std/assert";

import type { Backend } from "@dreamer/utils/lock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { until } from "./until.ts";

/**
 * Checks that the clean-up of the first call leaves the lock of the second.
 *
 * @param open Makes a backend that calls `check` with the text of each command, before it is sent.
 */
export async function assertUuidIsReusable(
  open: (check: (text: string) => void) => Backend,
): Promise<void> {
  const [id, uuid] = ["same uuid", "web-1"];
  let fails: "all" | "clean-ups" | "none" = "all";
  const on = open((text) => {
    // Only the change of the owner has the drawn one, too.
    const isCleanUp = !/[0-9a-f]{32}/.test(text);
    const isFailing = fails === "all" || fails === "clean-ups" && isCleanUp;
    if (isFailing && text.includes(uuid)) throw new Error("Connection lost");
  });
  const lock = new Lock({ id, redis: on, lease: 60_000 });
  await assertRejects(() => lock.acquire({ uuid }));
  fails = "clean-ups";
  await until("the lock is acquired", () => lock.acquire({ uuid }));
  fails = "none";
  await on.discarded!();
  assertEquals(await lock.release(), true);
}
