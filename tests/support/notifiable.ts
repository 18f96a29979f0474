/**
 * Waits until waiters can be notified. Being queued is not enough, because a process's first waiter
 * joins the queue as a poller, and replaces its entry once the process has subscribed.
 */
import type { LockTarget } from "@dreamer/utils/lock";
import { resolveBackend } from "../../src/api/connect.ts";
import { inspectionFeature } from "../../src/backends/redis/features/inspect.ts";
import { hasNotificationChannel } from "../../src/core/common/owners.ts";
import type { RedisServer } from "./redis/server.ts";
import { until } from "./time/until.ts";

/** Where to read a queue: directly on a Redis server, or through a client or backend. */
type Source = Pick<RedisServer, "command"> | { readonly on: LockTarget };

/**
 * Waits until the queue of `key` has `count` waiters, all of which the server can notify. Use it if
 * a test is about a notification or a subscription, or kills, pauses or disconnects a waiter.
 */
export function untilNotifiable(
  source: Source,
  key: string,
  count = 1,
): Promise<void> {
  const condition = `${key} has ${count} waiter(s) that can be notified`;
  return until(condition, async () => {
    const owners = await readQueuedOwners(source, key);
    return owners.length === count && owners.every(hasNotificationChannel);
  });
}

/** Waits until `key` has one waiter, which the server can notify unless its client only polls. */
export function untilWaiting(
  { isNotified }: { readonly isNotified?: boolean },
  source: Source,
  key: string,
): Promise<void> {
  if (isNotified) return untilNotifiable(source, key);
  return until(
    `${key} has one waiter`,
    async () => (await readQueuedOwners(source, key)).length === 1,
  );
}

async function readQueuedOwners(
  source: Source,
  key: string,
): Promise<string[]> {
  if ("on" in source) {
    const backend = resolveBackend(source.on, inspectionFeature);
    const { line = [] } = await backend.inspect!(key);
    return line.map(({ owner }) => owner);
  }
  const members = await source.command("ZRANGE", `{${key}}:line`, 0, -1);
  return (members as string[]).map((member) => member.replace(/^\d+ \d+ /, ""));
}
