/** The guarantees of a held lock under random schedules. */
import { assert } from "@std/assert";

import { runSchedule } from "./hold_state_schedules.ts";
import { isFull, test } from "../../../support/test.ts";

const FIRST_SEED = 20_260_000;
/** A mistake may show in only one of 10,000 schedules. */
const SCHEDULES = isFull ? 300_000 : 20_000;

test("no schedule overstates a lease, extends after its end, or hides a loss", () => {
  let lost = 0;
  let longHeld = 0;
  for (let seed = FIRST_SEED; seed < FIRST_SEED + SCHEDULES; seed++) {
    const { state, heldMs } = runSchedule(seed);
    if (state === "lost") lost++;
    if (heldMs > 1_000) longHeld++;
  }
  // The test only means something if many locks were lost, and many were held for long.
  const fewest = Math.min(lost, longHeld);
  assert(fewest > SCHEDULES / 10, `${lost} lost, ${longHeld} held for long`);
});
