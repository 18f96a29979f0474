/** Makes the library's random pauses repeatable. */
import process from "node:process";

import { test } from "../test.ts";
import { seededRandom } from "../random.ts";

/** Registers a test during which `Math.random` is seeded. A failure reports the seed. */
export function withJitter(name: string, fn: () => unknown): void {
  test(name, async () => {
    const { random } = Math;
    const seed = Number(process.env.SOAK_SEED ?? random() * 2 ** 31 | 0);
    Math.random = seededRandom(seed);
    try {
      await fn();
    } catch (cause) {
      throw new Error(`The test failed with SOAK_SEED=${seed}: ${cause}`, {
        cause,
      });
    } finally {
      Math.random = random;
    }
  });
}
