/** What every backend must do for one client. `cases/` has the tests, sorted by promise. */
import { lockSuite, type World } from "./lock_suite.ts";
import * as api from "./cases/api.ts";
import * as exclusion from "./cases/exclusion.ts";
import * as fencing from "./cases/fencing.ts";
import * as nothingLeft from "./cases/nothing_left.ts";
import * as ownership from "./cases/ownership.ts";
import * as status from "./cases/status.ts";
import * as timing from "./cases/timing.ts";

export type { World };

/**
 * Registers all cases. Each test calls `open` once.
 *
 * @param hasFakeClock Whether `pass()` is exact. Most cases of expiry and renewal need that.
 * @param isMinimal Whether the backend has only the required members.
 */
export function lockContract(
  name: string,
  open: () => Promise<World & AsyncDisposable>,
  { hasFakeClock = false, isMinimal = false } = {},
): void {
  const suite = lockSuite(name, open, { hasFakeClock, isMinimal });
  exclusion.lockCases(suite);
  ownership.lockCases(suite);
  status.lockCases(suite);
  fencing.lockCases(suite);
  nothingLeft.lockCases(suite);
  api.lockCases(suite);
  timing.lockCases(suite);
}
