/** Changes when a lock expires, for locks that lock-cli does not renew. */
import {
  type Backend,
  type Claim,
  LockBackendError,
  type Standing,
} from "@dreamer/utils/lock";

/** The library's backends for a single server have this method, which isn't part of `Backend`. */
interface BackendWithShorten extends Backend {
  shorten?: ((claim: Claim) => Promise<Standing>) | undefined;
}

/** Makes the lock of `claim` last for its `ttlMs` from now. */
export async function sendLeaseChange(
  backend: BackendWithShorten,
  claim: Claim,
): Promise<Standing> {
  // Unlike a plain extension, a delayed duplicate of this request can't shorten a later lease.
  if (backend.shorten !== undefined) return await backend.shorten(claim);
  const [reply] = await backend.extend([claim]);
  if (reply instanceof LockBackendError) throw reply;
  return { verdict: reply, leftMs: claim.ttlMs };
}
