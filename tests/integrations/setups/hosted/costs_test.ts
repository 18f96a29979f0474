/** Limits what Upstash bills for the usual calls. If you raise a budget, update the manual. */
import { assert } from "@std/assert";

import {
  acquireLock,
  type LockTarget,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { startHosted } from "../../../support/redis/hosted.ts";
import { UPSTASH } from "../../../support/redis/providers.ts";
import { test } from "../../../support/test.ts";
import { clientNamed } from "./services.ts";

type Call = (on: LockTarget, key: string) => Promise<unknown>;

/** Each call, with its most commands on a client that was used before, and on a new one. */
const BUDGETS: [name: string, call: Call, used: number, fresh: number][] = [
  ["a free lock", (on, key) => withLock(on, key, () => {}), 5, 11],
  ["a refusal", (on) => acquireLock(on, "taken", { throwOnFail: false }), 4, 9],
  ["once()", (on, key) => once(on, key, () => 1, { keep: 60 }), 18, 24],
  [
    "runIdempotent()",
    (on, key) => runIdempotent(on, () => 1, { caller: "ann", key }),
    18,
    24,
  ],
  [
    "a stored result",
    (on) => once(on, "stored", () => 1, { keep: 60 }),
    3,
    3,
  ],
];

const { open } = clientNamed("upstash");

for (const [name, call, ...budgets] of BUDGETS) {
  test(`Upstash: ${name} stays within its budget of commands`, async () => {
    await using server = await startHosted(UPSTASH);
    await using used = await open(server.url);
    await using fresh = await open(server.url);
    await server.command("SET", "taken", "1", "PX", 60_000);
    // These calls make the server cache the scripts.
    for (const key of ["first", "second"]) await call(used.client, key);
    for (const [i, { client }] of [used, fresh].entries()) {
      const before = await server.billed();
      await call(client, `key:${i}`);
      const billed = await server.billed() - before;
      assert(billed <= budgets[i], `${billed} commands, not ${budgets[i]}`);
    }
  });
}
