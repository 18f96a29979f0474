/** Adds to what is left of a lease, for the API of `@upstash/lock`. */

import { failing } from "../commands/failure.ts";
import type { Feature } from "../feature.ts";
import { setLeft } from "../leases.ts";
import { notesOf } from "../scripts/held_since.ts";

/** Leases that can be prolonged: see `Backend.prolong()`. */
export const prolonging: Feature = (redis) => ({
  prolong(hold, byMs) {
    notesOf(redis)?.add([hold]);
    return setLeft(redis, hold, { byMs })
      .catch(failing("extend", hold.key, redis));
  },
});
