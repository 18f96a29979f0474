/** A scenario for each kind of server, in which a `uuid` is reused after writing it failed. */
import { assertEquals, assertRejects } from "@std/assert";

import type { Backend } from "@dreamer/utils/lock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { until } from "../time/until.ts";

/**
 * Checks that the clean-up of the first call doesn't release the lock of the second call.
 *
 * @param open Creates a backend that calls `check` with the text of each command before sending it.
 */
export async function assertUuidIsReusable(
  open: (check: (text: string) => void) => Backend,
): Promise<void> {
  const [id, uuid] = ["same uuid", "web-1"];
  let fails: "all" | "clean-ups" | "none" = "all";
  const on = open((text) => {
    // The command that changes the owner also contains the generated owner. A clean-up doesn't.
    const isCleanUp = !/[0-9a-f]{32}/.test(text);
    const isFailing = fails === "all" || fails === "clean-ups" && isCleanUp;
    if (isFailing && text.includes(uuid)) throw new Error("Connection lost");
  });
  const lock = new Lock({ id, redis: on, lease: 60_000 });
  await assertRejects(() => lock.acquire({ uuid }));
  fails = "clean-ups";
  await until("the lock is acquired", () => lock.acquire({ uuid }));
  fails = "none";
  await on.waitForDiscards!();
  assertEquals(await lock.release(), true);
}
