/** A test file that registers a hook and a test, and fails to load after a top-level `await`. */
import { setTimeout } from "node:timers/promises";

import { before, test } from "../test.ts";

before(() => {});
test("is registered", () => {});
await setTimeout(100);
throw new Error("Broken while loading");
