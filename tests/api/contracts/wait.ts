/** What every backend must do for waiters. `cases/` has the tests, sorted by promise. */
import {
  type Side,
  waitSuite,
  type WaitWorld,
  type Way,
} from "./wait_suite.ts";
import * as api from "./cases/api.ts";
import * as exclusion from "./cases/exclusion.ts";
import * as fencing from "./cases/fencing.ts";
import * as nothingLeft from "./cases/nothing_left.ts";
import * as notifications from "./cases/notifications.ts";
import * as order from "./cases/order.ts";
import * as ownership from "./cases/ownership.ts";
import * as timeLimits from "./cases/time_limits.ts";
import * as timing from "./cases/timing.ts";

export type { Side, WaitWorld, Way };

/** Registers all cases. Each test calls `open` once. */
export function waitContract(
  name: string,
  way: Way,
  open: () => Promise<WaitWorld & AsyncDisposable>,
): void {
  const suite = waitSuite(name, way, open);
  exclusion.waitCases(suite);
  ownership.waitCases(suite);
  fencing.waitCases(suite);
  timeLimits.waitCases(suite);
  order.waitCases(suite);
  notifications.waitCases(suite);
  nothingLeft.waitCases(suite);
  api.waitCases(suite);
  timing.waitCases(suite);
}
