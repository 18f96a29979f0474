/** During a deployment, today's recipes and those of 0.8.0 replay each other's results. */
import { assertEquals, assertRejects } from "@std/assert";

import { protect } from "../../examples/frameworks/protect.ts";
import { receive } from "../../examples/frameworks/webhook.ts";
import { Work } from "../examples/framework_scenarios.ts";
import { test } from "../support/test.ts";
import * as released from "./recipes_0_8.ts";

const current = { protect: protect<string | void>, receive };

const requestOf = (key: string, cents = 30) => ({
  method: "POST",
  originalUrl: "/payments?now",
  headers: { "idempotency-key": key, "x-user": "ann" },
  body: { to: "Zoë", cents },
});

const DIRECTIONS = [["old to new", released, current], [
  "new to old",
  current,
  released,
]] as const;

for (const [name, first, second] of DIRECTIONS) {
  test(`a route pays once if its retry goes from ${name}`, async () => {
    const cases = [[name, "7"], [`"${name}:quoted"`, "€"], [
      `${name}/void`,
      undefined,
    ]] as const;
    for (const [key, id] of cases) {
      let payments = 0;
      const pay = () => (payments++, Promise.resolve(id));
      await first.protect(requestOf(key), pay);
      // The old recipe has an empty string in place of no result.
      assertEquals(await second.protect(requestOf(key), pay) ?? "", id ?? "");
      const refusal = await assertRejects(() =>
        second.protect(requestOf(key, 31), pay)
      );
      assertEquals([Object(refusal).status, payments], [422, 1]);
    }
  });

  test(`a webhook runs once if its second delivery goes from ${name}`, async () => {
    using work = new Work();
    for (const { receive } of [first, second]) {
      assertEquals(
        await receive({ id: name, order: { amount: 30 } }) ?? 200,
        200,
      );
    }
    assertEquals(work.runs, 1);
  });
}
