/** Changes when a lock expires, for locks that lock-cli does not renew. */
import {
  type Backend,
  type Claim,
  LockBackendError,
  type Standing,
} from "@dreamer/utils/lock";

/** The library's backends for a single server have `shorten()`, but the public type omits it. */
interface BackendWithShorten extends Backend {
  shorten?: ((claim: Claim) => Promise<Standing>) | undefined;
}

/** Makes the lock expire `claim.ttlMs` from now, which may be sooner or later than before. */
export async function sendLeaseChange(
  backend: BackendWithShorten,
  claim: Claim,
): Promise<Standing> {
  // Prefer `shorten()`, whichever way the lease changes. If the client sends `extend()` twice, a
  // delayed duplicate could cut short a lease that was set later. A duplicate of `shorten()` can't.
  if (backend.shorten !== undefined) return await backend.shorten(claim);
  const [reply] = await backend.extend([claim]);
  if (reply instanceof LockBackendError) throw reply;
  return { verdict: reply, leftMs: claim.ttlMs };
}
