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
  // Despite its name, `shorten()` can also lengthen a lease. We prefer it to `extend()`, because a
  // client may send a command twice. If the duplicate of `extend()` arrives after a later change of
  // the lease, it can cut that lease short. A duplicate of `shorten()` changes nothing.
  if (backend.shorten !== undefined) return await backend.shorten(claim);
  const [reply] = await backend.extend([claim]);
  if (reply instanceof LockBackendError) throw reply;
  return { verdict: reply, leftMs: claim.ttlMs };
}
