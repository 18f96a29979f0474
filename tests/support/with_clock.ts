/** Lets a test control the time that the library sees, while the server stays real. */
import type { Backend } from "@dreamer/utils/lock";
import type { FakeClock } from "./fake_clock.ts";

/** Returns a view of `backend` whose leases, polls and timeouts follow `clock`. */
export function withClock(backend: Backend, clock: FakeClock): Backend {
  return new Proxy(backend, {
    get(target, name) {
      if (name === "clock") return clock;
      const member = Reflect.get(target, name, target);
      return typeof member === "function" ? member.bind(target) : member;
    },
  });
}
