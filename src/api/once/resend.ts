/** Retries a large request without sending it again while it is still on its way to the server. */

/**
 * Returns a function to call for each attempt at a large request. That function calls `send`,
 * unless an earlier request may still be on its way.
 *
 * After a timeout, we don't know whether the request was lost or is still crossing a slow link. On
 * a slow link, a duplicate would only delay the lock's renewals. So while a request is pending, the
 * next attempt sends a small probe instead. If the probe finishes first, we assume that the request
 * was lost, and send it again.
 *
 * @param probe Sends a small request, and resolves once that has succeeded or failed.
 */
export function createDeduplicatingSender<T>(
  send: () => Promise<T>,
  probe: () => Promise<void>,
): () => Promise<T> {
  /** The promise of the request that we sent last, or `undefined` if that request has failed. */
  let latestReply: Promise<T> | undefined;
  const sendAndTrackReply = () => {
    const reply = latestReply = send();
    reply.catch(() => {
      if (latestReply === reply) latestReply = undefined;
    });
    return reply;
  };
  const probeAndResendIfLost = async (reply: Promise<T>) => {
    const isOvertaken = await Promise.race([
      reply.then(() => false),
      probe().then(() => true),
    ]);
    if (!isOvertaken) return await reply;
    // An earlier retry, whose own probe finished before ours, may already have sent the request
    // again. If so, wait for the reply to that request instead of sending yet another.
    if (latestReply === reply) latestReply = undefined;
    return await (latestReply ?? sendAndTrackReply());
  };
  return () =>
    latestReply === undefined
      ? sendAndTrackReply()
      : probeAndResendIfLost(latestReply);
}
