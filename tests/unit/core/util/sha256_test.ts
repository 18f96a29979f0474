/** `sha256()` gives the same hash with each function of the platform, and doesn't block for long. */
import { assertEquals } from "@std/assert";
import { createHash } from "node:crypto";
import process from "node:process";

import { sha256 } from "../../../../src/core/util/sha256.ts";
import { neverCalled } from "../../../support/errors.ts";
import { test } from "../../../support/test.ts";

async function assertHashes(length: number): Promise<void> {
  const bytes = new Uint8Array(length).map((_, at) => at * at);
  for (const input of [bytes, "aé😀".repeat(length)]) {
    const expected = createHash("sha256").update(input).digest("hex");
    assertEquals(await sha256(input), expected, `a length of ${length}`);
  }
}

function replaceGetBuiltinModule(replacement: unknown): Disposable {
  const { getBuiltinModule } = process;
  Object.assign(process, { getBuiltinModule: replacement });
  return {
    [Symbol.dispose]: () => Object.assign(process, { getBuiltinModule }),
  };
}

test("sha256() is right for short and long inputs", async () => {
  for (const length of [0, 3, 2_049, 1_000_000]) await assertHashes(length);
});

test("sha256() works on a platform without node:crypto", async () => {
  using _ = replaceGetBuiltinModule(undefined);
  for (const length of [0, 3]) await assertHashes(length);
});

test("sha256() leaves a long input to another thread", async () => {
  using _ = replaceGetBuiltinModule(() => ({ hash: neverCalled }));
  await assertHashes(1_000_000);
});
