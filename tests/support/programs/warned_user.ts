/** A process that takes locks in the way that its argument names, and prints its warnings. */
import process from "node:process";
import { Redis } from "ioredis";

import {
  acquireLock,
  DistributedLock,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { args, say } from "../processes/child.ts";

const [way, url, json] = args;
// Otherwise ioredis itself would send commands that the tests count.
const options = {
  enableReadyCheck: false,
  disableClientInfo: true,
  maintNotifications: "disabled",
} as const;
const [client, other] = [new Redis(url, options), new Redis(url, options)];
const work = () => {};

const ways: Record<string, () => Promise<unknown>> = {
  async twoClients() {
    await withLock(client, "lock:a", work, { fencing: true });
    await withLock(other, "lock:a", work, { waitMs: 10_000 });
  },
  resume: async () => (await DistributedLock.resume(client, json)).release(),
  async quiet() {
    redis(client, { warnings: false });
    await (await acquireLock(client, "lock:a")).release();
  },
};

const warnings: string[] = [];
process.emitWarning = (text) => void warnings.push(String(text));
await ways[way]();
say({ type: "warnings", warnings });
client.disconnect();
other.disconnect();
