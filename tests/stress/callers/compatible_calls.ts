/** Defines the calls through the APIs of other libraries, and presents their locks as handles. */
import type { Caller, Kind } from "./caller.ts";
import type { Handle } from "./handle.ts";
import { KEY, SECOND_KEY, TTL_MS } from "./keys.ts";

/** The kinds of calls by name. */
export const COMPATIBLE_KINDS = {
  "Redlock": { run: lockWithRedlock },
  "RedisMutex": { run: lockWithRedisMutex },
  "upstash": { run: (caller) => lockWithUpstash(caller, "") },
  "upstash-uuid": { run: (caller) => lockWithUpstash(caller, caller.name) },
} satisfies Record<string, Kind>;

async function lockWithRedlock(caller: Caller) {
  const { Redlock, on } = caller.process;
  const lock = await new Redlock([on]).acquire([KEY, SECOND_KEY], TTL_MS);
  if (lock === null) return;
  await caller.workAndRelease({
    keys: lock.resourceKeys,
    signal: lock.signal,
    isAcquired: () => lock.isValid,
    // This API returns `true` for each repeated release, so the checker must not count its results.
    release: () => lock.release().then(() => undefined),
    extend: ({ ttlMs }) => lock.extend(ttlMs),
  });
}

async function lockWithRedisMutex(caller: Caller) {
  const { RedisMutex, on: client } = caller.process;
  const options = { client, lockPrefix: "lock", lockTimeout: TTL_MS };
  const { signal } = caller.options;
  const lock = await new RedisMutex(options).lock("a", { signal });
  await caller.workAndRelease(assumeHeld(caller, {
    release: () => lock.unlock(),
    extend: () => lock.extend(),
  }));
}

/** @param uuid A custom owner, or an empty string to let the library choose the owner. */
async function lockWithUpstash(caller: Caller, uuid: string) {
  const { Lock, on: redis } = caller.process;
  const lock = new Lock({ id: KEY, redis, lease: TTL_MS });
  if (!await lock.acquire({ uuid })) return;
  await caller.workAndRelease(assumeHeld(caller, {
    release: () => lock.release(),
    // This method adds to the lease. With half the difference, two calls stay within `ttlMs`.
    extend: ({ ttlMs }) => lock.extend((ttlMs - TTL_MS) / 2),
  }));
}

/** Presents a lock that can't say whether it is held. It counts as held until a release or shutdown. */
function assumeHeld(
  caller: Caller,
  { release, extend }: Pick<Handle, "release" | "extend">,
): Handle {
  const { excuses } = caller.stage.checker;
  let isReleased = false;
  return {
    keys: [KEY],
    isAcquired: () => !isReleased && !excuses.isShutDown(caller.process),
    release() {
      isReleased = true;
      return release();
    },
    extend,
  };
}
