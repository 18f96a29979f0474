/** The workflows leave no credential for later steps, and a release trusts nothing that can change. */
import { assert, assertEquals } from "@std/assert";
import { readdirSync, readFileSync } from "node:fs";

import { test } from "../../support/test.ts";

const FOLDER = new URL("../../../.github/workflows/", import.meta.url);

/** Returns the text of each step that uses an action whose name starts with `action`. */
function stepsUsing(action: string, files = readdirSync(FOLDER)): string[] {
  const steps = files
    .flatMap((file) =>
      readFileSync(new URL(file, FOLDER), "utf8").split(/^ +- /m)
    )
    .filter((step) => step.includes(`uses: ${action}`));
  assert(steps.length > 0, `no step uses ${action}`);
  return steps;
}

const lacking = (pattern: RegExp, steps: string[]) =>
  steps.filter((step) => !pattern.test(step));

test("no checkout keeps its credentials", () => {
  const steps = stepsUsing("actions/checkout");
  assertEquals(lacking(/persist-credentials: false/, steps), []);
});

test("a release uses no package cache, which another workflow could have filled", () => {
  const steps = stepsUsing("actions/setup-node", ["release.yml"]);
  assertEquals(lacking(/package-manager-cache: false/, steps), []);
});

test("a release pins each action to a commit", () => {
  const steps = stepsUsing("", ["release.yml"]);
  assertEquals(lacking(/uses: \S+@[0-9a-f]{40} # v\d/, steps), []);
});
