/** Keeps a result of `once()` for longer, without running its function again. */

import { rememberedResults } from "../../backends/redis/features/results.ts";
import { connect, type LockTarget } from "../connect.ts";
import { ONE_SERVER, requireMember } from "../../core/backend/capability.ts";
import { FOREVER_MS, generateId } from "../../core/backend/results.ts";
import { withReplyLimit } from "../../core/backend/timeout.ts";
import { type DistributedLock, driversOf } from "../distributed_lock.ts";
import { withLock } from "../lock.ts";
import { textOf } from "./text.ts";

const VERB = "prolong the result of";
/** How long to wait for the lock. While a result exists, others hold it only to read that. */
const WAIT_MS = 5_000;

/** Remembers `value` for at least `keepMs` from now, unless another result has replaced it. */
export async function prolongResult(
  on: LockTarget,
  key: string,
  value: unknown,
  keepMs: number,
): Promise<void> {
  const connected = connect(on, rememberedResults);
  const backend = requireMember(
    connected,
    "results",
    `${VERB} "${key}"`,
    ONE_SERVER,
  );
  const text = textOf(key, value);
  const rewrite = async (lock: DistributedLock) => {
    const stored = await backend.results.read(key, true);
    const keptMs = stored?.keptMs ?? 0;
    const isReplaced = keptMs > 0 && stored?.text !== text;
    if (isReplaced || keptMs >= keepMs) return;
    // If the lock is gone, the server refuses this write, and the release reports the loss.
    await backend.results.write(driversOf(lock)[0].claim, {
      id: generateId(),
      text,
      keepMs: Math.min(Math.ceil(keepMs), FOREVER_MS),
      spareMs: 0,
      before: stored?.id,
    });
  };
  await withLock(
    on,
    key,
    (lock) => withReplyLimit(backend, VERB, key, rewrite(lock)),
    { waitMs: WAIT_MS },
  );
}
