/** The types of `runIdempotent()`. The type check of `npm test` makes these tests fail. */
import { assertEquals } from "@std/assert";

import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../support/test.ts";

interface Receipt {
  id: string;
  lines: { cents: number; note?: string | null }[];
}

const options = { caller: "ann", key: "7f3a" };

/** A result that retries can't get is an error even if nobody uses it. */
export async function results(
  pay: () => Promise<Receipt>,
  save: () => Promise<{ at: Date }>,
): Promise<void> {
  const on = memory();
  (await runIdempotent(on, pay, options)) satisfies Receipt;
  (await runIdempotent(
    on,
    async () => (await pay()).id,
    options,
  )) satisfies string;
  (await runIdempotent(on, () => ({ id: 1 }), options)) satisfies {
    id: number;
  };
  await runIdempotent(on, async () => void await save(), options);
  await runIdempotent(on, () => JSON.parse("1"), options);
  await runIdempotent(on, (): unknown => 1, options);
  await runIdempotent(on, () => Promise.reject(new Error()), options);
  // @ts-expect-error A `Date` isn't JSON.
  await runIdempotent(on, save, options);
  // @ts-expect-error Nor if the function is written in place.
  await runIdempotent(on, () => save(), options);
  // @ts-expect-error A `Response` needs `idempotent()`.
  await runIdempotent(on, () => new Response(), options);
  // @ts-expect-error An object is not a key.
  await runIdempotent(on, pay, { caller: "ann", key: { id: 1 } });
}

/** A function of one's own can pass the type of an id through. */
export function protect<T extends string | void>(
  work: () => Promise<T>,
): Promise<T> {
  return runIdempotent(memory(), work, options);
}

test("a generic wrapper keeps the type of its work's result", async () => {
  const id: string = await protect(() => Promise.resolve("7"));
  assertEquals(id, "7");
});
