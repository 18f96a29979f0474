/**
 * Tells an attempt that the client has lost from one that is slow. A client of a Cluster
 * never settles what it sent to a master that hangs, though it goes on with the next one.
 * It has one connection to each, so no other answers are out of order. Those of a pool are: a
 * read overtakes a grant that waits for the disk. So only Clusters are asked. But any client
 * may drop an attempt when it is closed.
 */

import { type Backend, type Claim, clockOf } from "../backend/backend.ts";
import { noAnswer, unlessAnswered } from "../backend/timeout.ts";
import { asTransient, callAsync } from "../common/errors.ts";
import { HEARTBEAT_MS, patienceMs } from "./queue_entry.ts";

/**
 * Watches an attempt for `claim` that was just sent. While it has no answer, the server is
 * asked about the lock from time to time. If such a question overtakes it, it is lost. Time
 * alone would not show that, and a slow grant would keep the caller's next request waiting.
 *
 * @param until After this time, by the monotonic clock, another attempt is of no use.
 * @param onLost Gets an error after which a caller with `waitMs` goes on.
 * @returns What to call when the attempt has ended.
 */
export function watchForLoss(
  backend: Backend,
  claim: Claim,
  until: number,
  onLost: (error: Error) => void,
): () => void {
  const clock = clockOf(backend);
  const sentAt = clock.now();
  let isDecided = false;
  let callOff = () => {};
  const after = (ms: number, then: () => void) => {
    callOff();
    const now = clock.now();
    if (now + ms < until) callOff = unlessAnswered(clock, now, ms, then);
  };
  const giveUp = () => {
    const waitedMs = clock.now() - sentAt;
    onLost(asTransient(noAnswer(backend, "wait for", claim.key, waitedMs)));
  };
  const ask = (unanswered: number) => {
    if (backend.isClosed?.()) return giveUp();
    if (backend.masterOf === undefined) {
      return after(HEARTBEAT_MS, () => ask(0));
    }
    after(patienceMs(unanswered), () => ask(unanswered + 1));
    callAsync(() => backend.inquire(claim)).then(() => {
      // The attempt may need a second round trip, as for a script that is not cached.
      if (!isDecided) after(HEARTBEAT_MS, giveUp);
      isDecided = true;
    }, () => {});
  };
  after(HEARTBEAT_MS, () => ask(0));
  return () => {
    isDecided = true;
    callOff();
  };
}
