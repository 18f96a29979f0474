/** Lists the libraries that can be tested, under the names that the table uses. */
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

/** A correct lock and three flawed ones, for testing the scenarios and the checker. */
export const flawed: Readonly<Record<string, Library>> = {
  "simple lock": simpleLock(),
  "no owner check": simpleLock({ noOwnerCheck: true }),
  "no expiry": simpleLock({ noExpiry: true }),
  "no clock": simpleLock({ noClock: true }),
};

/** Returns the library with that name, or throws if there is none. */
export function libraryNamed(name: string): Library {
  const library = { ...compared, ...flawed }[name];
  if (library === undefined) {
    const names = Object.keys(compared).join(", ");
    throw new Error(`Unknown library "${name}"; expected one of ${names}`);
  }
  return library;
}
