/**
 * Throws for options that belong to other lock libraries. The original `Lock` and `RedisMutex`
 * classes ignore unknown options. If ours did too, a lease or a wait written for another library
 * would silently have no effect.
 */

import { formatErrorPrefix } from "../../core/common/checks.ts";
import {
  findOptionPurpose,
  type OptionPurpose,
} from "../../core/common/foreign_options.ts";

/**
 * What the user should write instead of another library's option, by the purpose of that option,
 * such as waiting or renewal. An option whose purpose isn't listed is ignored.
 */
export type AdviceByPurpose = Partial<Record<OptionPurpose, string>>;

/** The advice to give if a compatible class has no equivalent of another library's option. */
export const USE_WITH_LOCK_ADVICE =
  'use withLock() from "@dreamer/utils/lock" instead';

/**
 * Throws a `TypeError` if `options` contains another library's option, and `advice` has an entry
 * for the purpose of that option.
 *
 * @param ownOptionNames The class's own options for those purposes, which are accepted.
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
