/**
 * Refuses the options of other lock libraries. The originals of `Lock` and `RedisMutex` ignore every
 * unknown option, so a lease or a wait from another library would silently have no effect.
 */

import { formatErrorPrefix } from "../../core/common/checks.ts";
import {
  findOptionPurpose,
  type OptionPurpose,
} from "../../core/common/foreign_options.ts";

/** What a class offers for each purpose that must not be ignored. */
export type AdviceByPurpose = Partial<Record<OptionPurpose, string>>;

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
    const purpose = findOptionPurpose(name);
    const suggestion = purpose && advice[purpose];
    if (suggestion === undefined) continue;
    throw new TypeError(
      `${
        formatErrorPrefix(action)
      }: the option "${name}" would have no effect here; ${suggestion}`,
    );
  }
}
