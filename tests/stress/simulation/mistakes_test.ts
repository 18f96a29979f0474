/** A mistake that can no longer be planted must fail its test, instead of leaving the library right. */
import { assertEquals, assertThrows } from "@std/assert";

import { test } from "../../support/test.ts";
import { plant } from "./mistakes.ts";

const sources = { library: "check(); release();", clients: "" };

test("plant() makes each change", () => {
  const wrong = plant(sources, [/check\(\); /, ""], [/release/, "keep"]);
  assertEquals(wrong.library, "keep();");
});

test("plant() throws if any of its patterns changes nothing", () => {
  const plantOutdated = () => plant(sources, [/check/, ""], [/unlock/, ""]);
  assertThrows(plantOutdated, Error, "/unlock/ changes nothing");
});
