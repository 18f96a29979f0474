/** How long a request to the Data API may take. */
import { assertEquals } from "@std/assert";

import { sendOperationOrThrow } from "../../../../src/addons/supabase/request.ts";
import { test } from "../../../support/test.ts";
import { installFakeTime } from "../../../support/time/fake_time.ts";

/** Starts a request that gets no response, and returns its signal. */
function stalled(operation: "release" | "keep_result"): AbortSignal {
  let signal!: AbortSignal;
  const abortSignal = (given: AbortSignal) => {
    signal = given;
    return new Promise(() => {});
  };
  void sendOperationOrThrow({ rpc: () => ({ abortSignal }) }, operation, {});
  return signal;
}

test("a stalled request is aborted, but an upload only after once() has stopped waiting", () => {
  using clock = installFakeTime();
  const [release, upload] = [stalled("release"), stalled("keep_result")];
  clock.tick(15_000);
  assertEquals(release.aborted, true);
  clock.tick(20_000);
  assertEquals(upload.aborted, false);
  clock.tick(120_000);
  assertEquals(upload.aborted, true);
});
