/** What `npm run faults -- --write` puts into the pages. */
import { assertEquals, assertStringIncludes, assertThrows } from "@std/assert";

import type { Results } from "./compare.ts";
import { withSection } from "./document.ts";
import type { Result } from "./run_scenario.ts";
import { scenarios } from "./scenarios/all.ts";
import { faultTable, summary } from "./table.ts";
import { test } from "../../support/test.ts";

const BEGIN = "<!-- begin: npm run faults -- --write -->";

const scoresIn = (results: Results) => summary(results).match(/\d+ of \d+/g);

const resultWith = (accepted: number) =>
  ({
    stale: accepted,
    accepted,
    holder: {},
    waiter: { enteredAt: 1 },
  }) as Result;

test("a new section replaces the one between the markers, and nothing else", () => {
  const page = `# Guarantees\n\n${BEGIN}\n\nfirst\n\n<!-- end -->\n\n## More\n`;
  assertEquals(withSection(page, "second"), page.replace("first", "second"));
  assertThrows(() => withSection("# Guarantees\n", "text"), Error, BEGIN);
});

test("the summary counts what each library took part in", () => {
  const results: Results = new Map(
    scenarios.map((
      scenario,
    ) => [scenario, { ours: undefined, redlock: undefined }]),
  );
  assertEquals(scoresIn(results), ["0 of 0", "0 of 0"]);
  assertStringIncludes(summary(results), "skips one because it can't cancel");
});

test("the summary doesn't score the faults that only fencing survives", () => {
  const plain = scenarios.find((it) => !it.needsFencing && !it.isSurvivable)!;
  const fenced = scenarios.filter((it) => it.needsFencing).slice(0, 2);
  const results: Results = new Map([
    [plain, { ours: resultWith(0), redlock: resultWith(0) }],
    ...fenced.map((it) =>
      [it, { ours: resultWith(0), redlock: resultWith(5) }] as const
    ),
  ]);
  assertEquals(scoresIn(results), ["1 of 1", "1 of 1"]);
  assertStringIncludes(summary(results), "Another 2 faults");
});

test("the table starts with the faults that one library passes and another fails", () => {
  const [bothPass, oneAbsent, bothFail, oneFails] = scenarios
    .filter((it) => !it.needsFencing && !it.isSurvivable);
  const results: Results = new Map([
    [bothPass, { ours: resultWith(0), redlock: resultWith(0) }],
    [oneAbsent, { ours: resultWith(0), redlock: undefined }],
    [bothFail, { ours: resultWith(1), redlock: resultWith(5) }],
    [oneFails, { ours: resultWith(0), redlock: resultWith(5) }],
  ]);
  const text = faultTable(results);
  const titles = [...text.matchAll(/^\| (.*?) \|/gm)].map(([, title]) => title);
  assertEquals(
    titles.slice(2, -1),
    [oneFails, bothPass, oneAbsent, bothFail].map(({ title }) => title),
  );
  assertStringIncludes(text, "differ on 1 of these 4 faults");
});
