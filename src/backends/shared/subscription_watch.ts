/**
 * Notices a subscription that is dead while neither end knows it. The answers to requests show
 * that in two ways:
 *
 * - A request was granted before it asked, and no notification of that comes.
 * - A request was dropped from its queue, as the server saw no subscriber.
 */

import type {
  QueueGrant,
  QueuePosition,
  QueueRequest,
} from "../../core/backend/server_queue.ts";
import { systemClock, whenLate } from "../../core/util/clock.ts";

/** How long a notification may take that was sent before an answer. */
const NOTIFICATION_MS = 200;
/** How many grants are remembered at least, for the answers that cross them. */
const REMEMBERED = 1_000;
/** For how long a drop at one master of a Cluster outweighs the messages of the others. */
const DROPPED_MS = 5_000;

/** The subscription that is watched. */
interface Watched {
  readonly isSubscribed: boolean;
  /** Subscribes by a new connection. */
  renew(): void;
  /** Stops subscribing for a while. */
  giveUp(): void;
}

/** The signs that one subscription hears nothing. */
export class SubscriptionWatch {
  /** Changes with each loss that answers show. */
  round = 0;
  readonly #subscription: Watched;
  readonly #isCluster: boolean;
  /** An owner of which a notification should have come. */
  #missing: string | undefined;
  /** The last owners whose grants this process knows of, and those before them. */
  #known = new Set<string>();
  #knownBefore = new Set<string>();
  /** When all waiters were last told to ask, in place of notifications. */
  #resyncedAt = -Infinity;
  /** How often in a row the server has dropped a request, and when it did so last. */
  #dropped = 0;
  #droppedAt = -Infinity;

  constructor(subscription: Watched, isCluster: boolean) {
    this.#subscription = subscription;
    this.#isCluster = isCluster;
  }

  /** Takes in the answers to requests that were sent in `round`. */
  check(
    requests: readonly QueueRequest[],
    answers: readonly (QueueGrant | QueuePosition)[],
    round: number,
  ): void {
    let wasDropped = false;
    for (let i = 0; i < answers.length; i++) {
      const answer = answers[i];
      const { owner, replaces, ticket } = requests[i];
      // What is new to the server was neither dropped nor notified.
      const isNew = ticket === undefined || replaces !== undefined;
      if (!answer.granted) {
        // A question that arrives after the release finds its request gone, too.
        if (answer.wasDropped) {
          wasDropped ||= !isNew && !this.#knows(owner);
        }
      } else if (isNew || !answer.wasOurs) this.onGrant(owner);
      else if (!this.#knows(owner)) this.#expect(owner);
    }
    // Commands that were under way together tell of the same loss.
    if (wasDropped && round === this.round) this.#onDropped();
  }

  /** The process knows that `owner` was granted its lock, so no notification is missing. */
  onGrant(owner: string): void {
    if (owner === this.#missing) this.#missing = undefined;
    if (this.#known.add(owner).size < REMEMBERED) return;
    this.#knownBefore = this.#known;
    this.#known = new Set();
  }

  /** A message came, so the server sees the subscriber. */
  onMessage(): void {
    const mayStillDrop = this.#isCluster &&
      systemClock.now() - this.#droppedAt < DROPPED_MS;
    if (!mayStillDrop) this.#dropped = 0;
  }

  /** The connection is known to be lost, which explains the next drop. */
  onCut(): void {
    this.#dropped = 0;
  }

  /** All waiters are told to ask. What they find has needed no notification. */
  onResync(): void {
    this.#resyncedAt = systemClock.now();
    this.#missing = undefined;
  }

  #knows(owner: string): boolean {
    return this.#known.has(owner) || this.#knownBefore.has(owner);
  }

  /** A notification was sent for `owner`. If it does not arrive, the connection is dead. */
  #expect(owner: string): void {
    if (this.#missing !== undefined || !this.#subscription.isSubscribed) return;
    if (systemClock.now() - this.#resyncedAt < NOTIFICATION_MS) return;
    this.#missing = owner;
    whenLate(systemClock, () => {
      if (this.#missing !== owner) return;
      this.#missing = undefined;
      this.#subscription.renew();
    }, NOTIFICATION_MS);
  }

  /** After each cut that is to be expected once; then by another connection. */
  #onDropped(): void {
    if (!this.#subscription.isSubscribed) return;
    this.round++;
    this.#dropped++;
    this.#droppedAt = systemClock.now();
    if (this.#dropped === 2) this.#subscription.renew();
    if (this.#dropped > 3) this.#subscription.giveUp();
  }
}
