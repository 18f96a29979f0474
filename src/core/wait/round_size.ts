/** Decides how many deferred calls are admitted at once, by the pings around the last round. */

/** How long a round should take beyond the round trip, unless that is longer. */
const ROUND_MS = 200;
/** How many calls a round has at least. */
const LEAST = 8;
/** And at most: the pings misjudge a round that keeps the process itself busy. */
const MOST = 2_048;
/** By how much a round grows at most. */
const GROWTH = 8;
/** How many commands of a call usually follow its first, at most. */
const FOLLOWING = 4;
/** How much of the time of a ping may have other causes than our commands. */
const EXCUSED_MS = 2_000;
/** Two times that differ by less than this part count as the same. */
const SAME = 0.1;
/** For so many rounds, a backlog of clean-ups can look like a round trip. */
const CLEAN_UP_ROUNDS = 3;
/** The longest round trip that is learned within those rounds. */
const FAR_MS = 500;

/** The times of the pings around a round, in milliseconds. */
export interface Round {
  /** Of the one ahead of it, unless that has no answer yet. */
  readonly aheadMs: number | undefined;
  readonly behindMs: number;
}

/** The size of the rounds, from the first deferred call until none is left. */
export class RoundSize {
  /** How many calls the next round has room for. */
  calls = LEAST;
  /** Whether the delay of the last round was within the aim. */
  hasRoom = false;
  readonly #link: { roundTripMs: number };
  /** The times of the last rounds, while they are the same and not of their making. */
  #steadyMs: number[] = [];

  /** @param link Has the round trip, and is told if that has grown. */
  constructor(link: { roundTripMs: number }) {
    this.#link = link;
  }

  /** A round has ended, and `waiting` calls are left. */
  after({ aheadMs, behindMs }: Round, waiting: number): void {
    const causedMs = FOLLOWING * (behindMs - (aheadMs ?? behindMs));
    this.#learnRoundTrip(aheadMs ?? behindMs, causedMs);
    const { roundTripMs } = this.#link;
    // What the round can't have caused is due to the network or a busy process, up to a point.
    const delayMs = Math.max(
      Math.min(behindMs - roundTripMs, causedMs),
      behindMs - Math.max(EXCUSED_MS, roundTripMs),
      1,
    );
    const room = Math.max(ROUND_MS, roundTripMs) / delayMs;
    this.hasRoom = room >= 1;
    const calls = this.calls * Math.min(Math.max(room, 1 / 2), GROWTH);
    // Unless it is limited, it grows without end.
    this.set(Math.min(Math.round(calls), waiting));
  }

  /** Makes room for `calls` in the next round, as far as that is allowed. */
  set(calls: number): void {
    this.calls = Math.max(LEAST, Math.min(calls, MOST));
  }

  /** A ping has failed. */
  reset(): void {
    this.calls = LEAST;
    this.hasRoom = false;
    this.#steadyMs = [];
  }

  /** After a failover the server may be further away. */
  #learnRoundTrip(ms: number, causedMs: number): void {
    const [firstMs = ms] = this.#steadyMs;
    if (Math.abs(ms - firstMs) > SAME * ms) this.#steadyMs = [];
    const rounds = this.#steadyMs.push(ms);
    if (rounds > 1) {
      const mostMs = rounds > CLEAN_UP_ROUNDS ? Infinity : FAR_MS;
      const learnedMs = Math.min(...this.#steadyMs, mostMs);
      this.#link.roundTripMs = Math.max(this.#link.roundTripMs, learnedMs);
    }
    // The commands that follow this round will be ahead of the next.
    const isOurs = 2 * causedMs >= ms;
    if (isOurs || rounds > CLEAN_UP_ROUNDS) this.#steadyMs = [];
  }
}
