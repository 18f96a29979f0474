/** Makes an idempotent call for each caller and key in its argument, and prints the warnings of each. */
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { memory } from "@dreamer/utils/lock/memory";
import { counter, post, wrap } from "../idempotent.ts";
import { args, say } from "../processes/child.ts";
import { recordWarnings } from "../recorded_warnings.ts";

const [way, calls] = args;
for (const [caller, key] of JSON.parse(calls)) {
  using warnings = recordWarnings();
  if (way === "runIdempotent") {
    await runIdempotent(memory(), () => {}, { caller, key });
  } else await wrap(memory(), counter(), { caller: () => caller })(post(key));
  say({ warnings: warnings.all });
}
