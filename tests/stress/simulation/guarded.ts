/** Checks that a guarded transaction never commits after its lock has passed on. */
import type { Checker } from "./checker.ts";
import type { Hold } from "./records.ts";

/** Runs `work` in a transaction that `hold` guards, and then ends the hold. Its client needs `guard`. */
export async function workGuarded(
  checker: Checker,
  hold: Hold,
  work: () => Promise<unknown>,
): Promise<void> {
  // The lock may pass on after the commit and before its reply, so we look before the commit.
  let beforeCommit = hold;
  await hold.who.client.guard!(hold.lock, async () => {
    await work();
    beforeCommit = { ...hold };
  }).then(
    () => checker.noteKept(beforeCommit, "a transaction commits"),
    // The server may learn only much later that the connection has closed.
    // postgres.md: "A guarded transaction keeps its lock until it ends"
    () => checker.excuse(hold.owners),
  );
  checker.endHold(hold);
  // guarantees.md: "`withLock` rejects with `LockLostError`, unless the callback used `guard`"
  hold.wasTaken = false;
}
