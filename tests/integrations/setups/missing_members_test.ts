/** A call that a custom backend can't serve names the member that the backend lacks. */
import { assertRejects } from "@std/assert";

import {
  fencedSet,
  forceRelease,
  inspectLock,
  listLocks,
  once,
} from "@dreamer/utils/lock";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { minimalBackend } from "../../../examples/minimal_backend.ts";
import { test } from "../../support/test.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";

const on = minimalBackend(new FakeClock());
const job = { caller: "queue", key: "k", payload: 1 };
const CALLS: [name: string, member: string, call: () => Promise<unknown>][] = [
  ["once", "results", () => once(on, "k", () => 1, { keep: 0 })],
  ["runIdempotent", "results", () => runIdempotent(on, () => 1, job)],
  ["fencedSet", "writeFenced", () => fencedSet(on, "k", "v", 1)],
  ["inspectLock", "inspect", () => inspectLock(on, "k")],
  [
    "listLocks",
    "scan",
    () => listLocks(on, "*")[Symbol.asyncIterator]().next(),
  ],
  ["forceRelease", "forceRelease", () => forceRelease(on, "k")],
];

for (const [name, member, call] of CALLS) {
  test(`${name}() says that a custom backend needs \`${member}\``, async () => {
    await assertRejects(
      call,
      TypeError,
      `it needs a backend with \`${member}\`, got a map`,
    );
  });
}
