/** A process that acquires and releases locks at its parent's command, and reports lost locks. */
import process from "node:process";

import {
  acquireLock,
  type DistributedLock,
  type LockOptions,
} from "@dreamer/utils/lock";
import { args, lines, say } from "../processes/child.ts";
import { allClients } from "../redis/clients.ts";
import { allClusterClients } from "../redis/cluster_clients.ts";

/** A command from the parent, which chooses an `id` for each lock. */
type Command =
  | { do: "acquire"; id: string; key: string; options: LockOptions }
  /** Makes `count` concurrent calls, each of which releases the lock as soon as it has it. */
  | { do: "pass"; count: number; key: string; options: LockOptions }
  | { do: "release"; id: string }
  | { do: "close" };

const [kind, ...urls] = args;
const named = ({ name }: { name: string }) => name === kind;
const it = await (allClusterClients.find(named)?.open(urls) ??
  allClients.find(named)!.open(urls[0]));
const locks = new Map<string, DistributedLock>();
const watching = setInterval(reportLosses, 2);
const lastHeld = new Map<string, number>();

/** Checks all locks, and reports those that are lost. This also runs first after a stall. */
function reportLosses(): void {
  for (const [id, lock] of locks) {
    // Read the time first, so that a successful check proves that the lock was held at that time.
    const at = Date.now();
    if (lock.isAcquired()) lastHeld.set(id, at);
    else {
      locks.delete(id);
      say({ type: "lost", id, lastHeld: lastHeld.get(id) ?? 0 });
    }
  }
}

async function acquire(command: Command & { do: "acquire" }): Promise<void> {
  const { id, key, options } = command;
  try {
    const lock = await acquireLock(it.client, key, options);
    if (lock === null) return say({ type: "refused", id });
    say({ type: "held", id, at: Date.now(), fencingToken: lock.fencingToken });
    locks.set(id, lock);
  } catch (error) {
    const { name, message } = error as Error;
    say({ type: "failed", id, name, message });
  }
}

async function pass(command: Command & { do: "pass" }): Promise<void> {
  const { count, key, options } = command;
  const locks: { owner: string; fencingToken: number | undefined }[] = [];
  await Promise.all(Array.from({ length: count }, async () => {
    const lock = await acquireLock(it.client, key, {
      ...options,
      throwOnFail: true,
    });
    locks.push({ owner: lock.owner, fencingToken: lock.fencingToken });
    await lock.release();
  }));
  say({ type: "passed", locks });
}

say({ type: "ready" });
for await (const command of lines<Command>()) {
  if (command.do === "acquire") void acquire(command);
  else if (command.do === "pass") void pass(command);
  else if (command.do === "release") {
    const lock = locks.get(command.id);
    locks.delete(command.id);
    const freed = await lock?.release().catch((error) => String(error));
    say({ type: "released", id: command.id, freed });
  } else {
    clearInterval(watching);
    await it.close();
    say({ type: "closed" });
    break;
  }
}
clearInterval(watching);
// An open stdin would keep the process alive.
process.stdin.destroy();
