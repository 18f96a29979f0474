/** A process whose callbacks throw, some after losing their lock. It prints its warnings. */
import { forceRelease, lead, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { say } from "../processes/child.ts";
import { recordWarnings } from "../recorded_warnings.ts";

const on = memory();
const warnings = recordWarnings();
const redirect = { status: 303 };
const loseAndThrow = (value: unknown) => async ({ key }: { key: string }) => {
  await forceRelease(on, key);
  throw value;
};

const calls = [
  () => withLock(on, "held", () => Promise.reject(redirect)),
  () => withLock(on, "error", loseAndThrow(new Error("gets a cause"))),
  () => lead(on, "leader", loseAndThrow(redirect)),
  () => withLock(on, "first", loseAndThrow(redirect)),
  () => withLock(on, "second", loseAndThrow(redirect)),
];
const redirected = [];
for (const call of calls) {
  redirected.push(await call().catch((thrown) => thrown === redirect));
}
say({ type: "done", redirected, warnings: warnings.all });
