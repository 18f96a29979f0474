/** A test file that fails to load after it has registered a test. */
import { test } from "../test.ts";

test("is registered", () => {});
throw new Error("Broken while loading");
