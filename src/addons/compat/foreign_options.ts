/**
 * Refuses the options of other lock libraries. The originals of `Lock` and `RedisMutex` ignore every
 * unknown option, so a lease or a wait from another library would silently have no effect.
 */

import { cannot } from "../../core/common/checks.ts";
import { type Purpose, purposeOf } from "../../core/common/foreign_options.ts";

/** What a class offers for each purpose that must not be ignored. */
export type AdviceByPurpose = Partial<Record<Purpose, string>>;

/** The advice for a purpose that the class doesn't serve. */
export const USE_WITH_LOCK_ADVICE =
  'use withLock() from "@dreamer/utils/lock" instead';

/**
 * Throws if `options` has an option of another library for which there is `advice`.
 *
 * @param ownOptionNames The options that the class itself has for those purposes.
 */
export function checkNoForeignOptions(
  action: string,
  options: object,
  ownOptionNames: readonly string[],
  advice: AdviceByPurpose,
): void {
  for (const name in options) {
    if (
      ownOptionNames.includes(name) || Reflect.get(options, name) === undefined
    ) {
      continue;
    }
    const purpose = purposeOf(name);
    const suggestion = purpose && advice[purpose];
    if (suggestion === undefined) continue;
    throw new TypeError(
      `${
        cannot(action)
      }: the option "${name}" would have no effect here; ${suggestion}`,
    );
  }
}
