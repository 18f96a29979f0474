/** Keeps the retries of a large request from queuing up behind its first copy. */

/**
 * Returns a function that makes one attempt to get the reply to `send`. A timeout doesn't show
 * whether the last copy is lost, or still on its way over a slow link, where another copy would only
 * delay renewals. So while a copy is pending, an attempt keeps waiting for it, and sends the next one
 * only if a later request overtakes it.
 *
 * @param probe Sends a small request, and resolves once that has succeeded or failed.
 */
export function createDeduplicatingSender<T>(
  send: () => Promise<T>,
  probe: () => Promise<void>,
): () => Promise<T> {
  /** The reply to the last copy, unless that has failed. */
  let latestReply: Promise<T> | undefined;
  const sendAndTrackReply = () => {
    const reply = latestReply = send();
    reply.catch(() => {
      if (latestReply === reply) latestReply = undefined;
    });
    return reply;
  };
  const awaitOrResendIfOvertaken = async (reply: Promise<T>) => {
    const isOvertaken = await Promise.race([
      reply.then(() => false),
      probe().then(() => true),
    ]);
    if (!isOvertaken) return await reply;
    // The probe of an earlier attempt may have led to a new copy already.
    if (latestReply === reply) latestReply = undefined;
    return await (latestReply ?? sendAndTrackReply());
  };
  return () =>
    latestReply === undefined
      ? sendAndTrackReply()
      : awaitOrResendIfOvertaken(latestReply);
}
