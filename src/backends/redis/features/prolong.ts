/** Adds to what is left of a lease, for the API of `@upstash/lock`. */

import { failing } from "../commands/failure.ts";
import type { Feature } from "../feature.ts";
import { setLeft } from "../leases.ts";
import { notesOf } from "../scripts/held_since.ts";

/** Leases that can be prolonged: see `Backend.prolong()`. */
export const prolonging: Feature = (port) => ({
  prolong(hold, byMs) {
    notesOf(port)?.add([hold]);
    return setLeft(port, hold, { byMs }).catch(
      failing("extend", hold.key, port),
    );
  },
});
