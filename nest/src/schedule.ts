/** What `@Cron()` of `@nestjs/schedule` says about a method, and which calls are its own. */

import { metadata } from "./metadata.ts";

/** What `Cron()` was given. */
export interface CronOptions {
  readonly cronTime: unknown;
  readonly name?: string | undefined;
}

/** The options with which `Cron()` scheduled `method`, if it did. */
export function cronOptionsOf(method: object): CronOptions | undefined {
  return metadata.getMetadata("SCHEDULE_CRON_OPTIONS", method) as
    | CronOptions
    | undefined;
}

/** The method that is being called because it is due. */
let due: unknown;

/** Calls `method` of `object` so that {@linkcode isDue} knows about it. */
export function callDue<T>(
  object: object,
  method: (...args: never[]) => T,
  args: unknown[],
): T {
  due = method;
  try {
    return method.apply(object, args as never[]);
  } finally {
    due = undefined;
  }
}

/** Whether `method`, which has to ask at once, is called by {@linkcode callDue}. */
export function isTick(method: object): boolean {
  return due === method;
}

/**
 * Whether `method`, which has to ask at once, is called because it is due, and not by other
 * code. `@nestjs/schedule` does not say so, but its file is in the stack then. In a bundle
 * that renames it, the answer is `false`.
 */
export function isDue(method: object): boolean {
  return isTick(method) || metadata.hasMetadata("SCHEDULER_TYPE", method) &&
      (new Error().stack?.includes("schedule.explorer") ?? false);
}
