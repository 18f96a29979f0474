/** Owners are drawn ahead, but not for the copies of a process. */
import { assertEquals } from "@std/assert";

import { test } from "../../support/test.ts";
import { drawOwner } from "../../../src/core/common/owners.ts";

for (const byMs of [1_000, -1_000]) {
  test(`a process that is restored ${byMs} ms from its snapshot draws new owners`, () => {
    const { now } = Date;
    const { getRandomValues } = crypto;
    let wall = now();
    let draws = 0;
    Date.now = () => wall;
    crypto.getRandomValues = (array) => {
      draws++;
      return getRandomValues.call(crypto, array);
    };
    try {
      while (draws === 0) drawOwner();
      drawOwner();
      assertEquals(draws, 1);
      wall += byMs;
      drawOwner();
      assertEquals(draws, 2);
    } finally {
      Date.now = now;
      crypto.getRandomValues = getRandomValues;
    }
  });
}
