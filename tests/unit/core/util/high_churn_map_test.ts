/** A busy map keeps its entries while it replaces its storage. */
import { assertEquals } from "@std/assert";

import { HighChurnMap } from "../../../../src/core/util/high_churn_map.ts";
import { test } from "../../../support/test.ts";

test("an entry stays, however many others come and go", () => {
  const map = new HighChurnMap<number, string>();
  map.set(0, "stays");
  for (let key = 1; key < 5_000; key++) {
    map.set(key, "goes");
    assertEquals(map.get(key), "goes");
    map.delete(key);
    assertEquals([map.get(0), map.get(key)], ["stays", undefined]);
  }
});
