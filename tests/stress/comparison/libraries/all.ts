/** Every lock that can be tested, by the name that the report gives it. */
import { simpleLock } from "./flawed.ts";
import type { Library } from "./library.ts";
import { ours, oursOnPostgres } from "./ours.ts";
import { redisKit } from "./redis_kit.ts";
import { redisSemaphore } from "./redis_semaphore.ts";
import { redlock } from "./redlock.ts";
import { redlockUniversal } from "./redlock_universal.ts";

/** The columns of the table. */
export const compared: Readonly<Record<string, Library>> = {
  ours,
  "ours on PostgreSQL": oursOnPostgres,
  "redlock": redlock,
  "redis-semaphore": redisSemaphore,
  "redlock-universal": redlockUniversal,
  "@redis-kit/lock": redisKit,
};

/** What the checker is tested with: a correct lock, and three flawed ones. */
export const flawed: Readonly<Record<string, Library>> = {
  "simple lock": simpleLock(),
  "no owner check": simpleLock({ noOwnerCheck: true }),
  "no expiry": simpleLock({ noExpiry: true }),
  "no clock": simpleLock({ noClock: true }),
};

/** The library of that name. */
export function libraryNamed(name: string): Library {
  const library = { ...compared, ...flawed }[name];
  if (library === undefined) {
    const names = Object.keys(compared).join(", ");
    throw new Error(`Unknown library "${name}"; expected one of ${names}`);
  }
  return library;
}
