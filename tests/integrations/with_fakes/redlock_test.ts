/** `Redlock` retries while its servers aren't ready. */
import { assertEquals } from "@std/assert";

import { LockBackendError } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { testInFakeTime } from "../../support/time/fake_time.ts";

const three = () => [memory(), memory(), memory()];

testInFakeTime(
  "Redlock.acquire() retries if a majority is still loading its data",
  async () => {
    const members = three().map((member, i) => {
      let isReady = i === 0;
      return new Proxy(member, {
        get(target, name) {
          const value = Reflect.get(target, name);
          if (typeof value !== "function") return value;
          return (...args: unknown[]) => {
            if (isReady || name !== "tryAcquire") {
              return value.apply(target, args);
            }
            isReady = true;
            const text = "Cannot acquire: the server replied with LOADING";
            return Promise.reject(
              new LockBackendError("report", text, undefined, "LOADING"),
            );
          };
        },
      });
    });
    const lock = await new Redlock(members).acquire("report", 5_000);
    assertEquals(await lock?.release(), true);
  },
);
