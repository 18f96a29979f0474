/** Decides how many deferred calls are admitted at once, by the pings around the last round. */

/** How long a round should take beyond the round trip, unless that is longer. */
const ROUND_MS = 200;
/** How many calls a round has at least. */
const LEAST = 8;
/** By how much a round grows at most. */
const GROWTH = 8;
/** How many commands follow the first of a call, as a rule at most. */
const FOLLOWING = 4;
/** Two times that differ by less than this part count as the same. */
const SAME = 0.1;

/** The times of the pings around a round, in milliseconds. */
export interface Round {
  /** Of the one ahead of it, unless that has no answer yet. */
  readonly aheadMs: number | undefined;
  readonly behindMs: number;
}

/** How long the server has worked on the first commands of the calls. */
const workMs = ({ aheadMs, behindMs }: Round): number =>
  aheadMs === undefined ? 0 : behindMs - aheadMs;

/** The size of the rounds, from the first deferred call until none is left. */
export class RoundSize {
  /** How many calls the next round has room for. */
  calls = LEAST;
  readonly #link: { roundTripMs: number };
  #last: Round | undefined;

  /** @param link Has the round trip, and is told if that has grown. */
  constructor(link: { roundTripMs: number }) {
    this.#link = link;
  }

  /** A round has ended, and `waiting` calls are left. */
  after(round: Round, waiting: number): void {
    this.#learnRoundTrip(round);
    const { roundTripMs } = this.#link;
    // What the round can't have caused is due to the network, or to a busy process.
    const delayMs = Math.min(
      round.behindMs - roundTripMs,
      FOLLOWING * workMs(round),
    );
    const room = Math.max(ROUND_MS, roundTripMs) / Math.max(1, delayMs);
    const calls = this.calls * Math.min(Math.max(room, 1 / 2), GROWTH);
    // Unless it is limited, it grows without end.
    this.calls = Math.max(LEAST, Math.min(Math.round(calls), waiting));
  }

  /** A ping has failed. */
  reset(): void {
    this.calls = LEAST;
    this.#last = undefined;
  }

  /** After a failover the server may be further away. */
  #learnRoundTrip(round: Round): void {
    const last = this.#last;
    this.#last = round;
    if (last?.aheadMs === undefined || round.aheadMs === undefined) return;
    const ms = Math.min(last.aheadMs, round.aheadMs);
    const isSteady = Math.abs(last.aheadMs - round.aheadMs) < SAME * ms;
    const isOurs = 2 * FOLLOWING * workMs(last) >= ms;
    if (isSteady && !isOurs) this.#link.roundTripMs = ms;
  }
}
