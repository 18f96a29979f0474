/** Lets a test control the time that the library sees, while the server stays real. */
import type { Backend } from "@dreamer/utils/lock";
import type { Clock } from "../../../src/core/util/clock.ts";

/** Returns a view of `backend` whose leases, polls and timeouts follow `clock`. */
export function withClock(backend: Backend, clock: Clock): Backend {
  return new Proxy(backend, {
    get(target, name) {
      if (name === "clock") return clock;
      const member = Reflect.get(target, name, target);
      return typeof member === "function" ? member.bind(target) : member;
    },
  });
}
