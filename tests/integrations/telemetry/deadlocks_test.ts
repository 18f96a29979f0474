/** Deadlocks are found in async stack traces, which telemetry must not cut. */
import { assert } from "@std/assert";

import { openTelemetry } from "../../support/telemetry.ts";
import { after, test } from "../../support/test.ts";

const spans = openTelemetry();
after(spans[Symbol.dispose]);

await import("../../api/with_fakes/deadlocks_test.ts");

test("the tests of deadlocks have run with telemetry on", () => {
  assert(spans.outcomes("acquire").includes("failed LOCK_NESTED error"));
});
