/**
 * The example in "Fake timers" of docs/testing.md works with Deno's `FakeTime`. This is the only
 * test that needs JSR, so it belongs to no tier, and its name doesn't end in `_test.ts`:
 *
 *     deno test --allow-read --no-lock tests/integrations/jsr/fake_time.ts
 */
import { assertMatch } from "@std/assert";
import { describe, it } from "jsr:@std/testing@1/bdd";

import { readPage } from "../../project/examples/page_code.ts";

/** Replaces the text that a pattern matches. */
type Edit = [pattern: RegExp, replacement: string];

/** The example uses the timers of `node:test`, and names the call for `FakeTime` in a comment. */
const USE_FAKE_TIME: Edit[] = [
  [
    /^import .*"node:test"/m,
    'import { FakeTime } from "jsr:@std/testing@1/time"',
  ],
  [/mock\.timers\.enable\(.*\)/, "using time = new FakeTime()"],
  [/mock\.timers\.tick.* \/\/ with FakeTime: (.*)/, "$1;"],
  [/mock\.timers\.reset\(\);/, ""],
];

const EXPECT_LOSS: Edit = [/lock\.release\(\), true/, "lock.release(), false"];

/** Runs the example with `FakeTime` and these further edits. The example has its own assertion. */
async function runExample(...edits: Edit[]): Promise<void> {
  const section = readPage("testing.md").split("\n## Fake timers\n")[1];
  let code = /^```ts\n(.*?)^```$/ms.exec(section)![1];
  for (const [pattern, replacement] of [...USE_FAKE_TIME, ...edits]) {
    assertMatch(code, pattern);
    code = code.replace(pattern, replacement);
  }
  await import(`data:application/typescript,${encodeURIComponent(code)}`);
}

describe("the manual's example with FakeTime", () => {
  it("renews the lock if time advances in short steps", () => runExample());

  it("loses the lock if time advances in one long step", () =>
    runExample(
      [/ms \+= \d+/, "ms = Infinity"],
      [/tickAsync\(\d+\)/, "tickAsync(60_000)"],
      EXPECT_LOSS,
    ));

  it("lets the lock expire if nothing renews it", () =>
    runExample([/autoExtend: true/, "autoExtend: false"], EXPECT_LOSS));
});
