/** Opens ioredis and node-redis with settings that a test chooses. */
import type { LockTarget } from "@dreamer/utils/lock";
import { sameAsTheLast } from "./clients.ts";

/** An open client. */
interface ConfiguredClient {
  readonly client: LockTarget;
  close(): unknown;
}

export async function openIoredis(
  from: "ioredis" | "ioredis5",
  url: string,
  settings: object = {},
): Promise<ConfiguredClient> {
  const { Redis } = await import(from) as typeof import("ioredis");
  const client = new Redis(url, { lazyConnect: true, ...settings });
  client.on("error", () => {});
  await client.connect();
  return { client, close: () => client.disconnect() };
}

export async function openNodeRedis(
  from: "redis" | "redis5" | "redis4",
  url: string,
  settings: object = {},
): Promise<ConfiguredClient> {
  const { createClient } = await import(from) as typeof import("redis");
  const client = createClient({ ...sameAsTheLast, url, ...settings });
  client.on("error", () => {});
  await client.connect();
  // Version 4 has only `disconnect()`, and throws if the client is already closed.
  const close = () =>
    client.isOpen && (client.destroy ?? client.disconnect).call(client);
  return { client: client as unknown as LockTarget, close };
}
