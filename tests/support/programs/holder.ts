/** A second process that uses one lock, on Redis or PostgreSQL. `Store.spawn()` starts it. */
import { mkdir, rmdir } from "node:fs/promises";

import { acquireLock, withLock } from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { args, lines, say } from "../processes/child.ts";

const [name, url, action, key, witness] = args;
const { on, close } = await connect();

/** Loads only the clients for the server in use. */
async function connect() {
  const isNamed = (kind: { name: string }) => kind.name === name;
  if (url.startsWith("redis:")) {
    const { allClients } = await import("../redis/clients.ts");
    const { client, close } = await allClients.find(isNamed)!.open(url);
    return { on: client, close };
  }
  const { runtimePostgresClients } = await import("../postgres/clients.ts");
  const { client, close } = await runtimePostgresClients.find(isNamed)!.open(
    url,
  );
  return { on: postgres(client), close };
}

/** Waits for the lock, and holds it until the process is killed. */
async function hold(): Promise<void> {
  await acquireLock(on, key, { ttl: 600, waitMs: Infinity });
  say({ type: "held" });
  await lines().next();
}

/** Checks its lock without yielding, so that no timer can report the loss. */
async function watch(): Promise<void> {
  const lock = await acquireLock(on, key, { ttl: 10 });
  const { signal } = lock;
  say({ type: "held" });
  // Let the message leave before the loop blocks the process.
  await new Promise((done) => setTimeout(done, 20));
  let lastHeld = 0;
  for (let at = Date.now(); lock.isAcquired(); at = Date.now()) lastHeld = at;
  say({ type: "lost", lastHeld, aborted: signal.aborted });
}

/** Holds the lock repeatedly. A second holder would fail to create the folder `witness`. */
async function compete(): Promise<void> {
  const work = async () => {
    await mkdir(witness);
    await rmdir(witness);
    return true;
  };
  for (let done = 0; done < 15;) {
    // Both ways to acquire: through the queue, and by single attempts.
    const waitMs = done % 2 === 0 ? 40_000 : 0;
    if (
      await withLock(on, key, work, { ttl: 60, waitMs, throwOnFail: false })
    ) done++;
  }
  say({ type: "done" });
}

if (action === "hold") await hold();
else if (action === "watch") await watch();
else await compete();
// The process must now exit by itself.
await close();
