/**
 * Lets a server catch up. A client sends its commands in order, none can be called back, and a
 * call that times out sends more of them than one that succeeds. So after a stall, new calls
 * would wait behind those that are over, and time out, too; and renewals with them.
 *
 * A call that has sent nothing costs nothing when it fails. So only a limited number of attempts
 * may be unanswered. Further calls wait in the process, in order. Renewals and releases never do.
 */

import { type Backend, clockOf } from "../backend/backend.ts";
import { noAnswer, responseMs, unlessAnswered } from "../backend/timeout.ts";
import { onAbort, reasonOf } from "../util/aborts.ts";
import { callAsync, hasNoReply } from "../common/errors.ts";
import { perObject } from "../util/per_object.ts";
import type { Settings } from "../common/settings.ts";

/** The limit aims at this delay: the time that an answer takes beyond the round trip. */
const DELAY_MS = 1_000;
/** It is at least so many attempts while the delay is shorter; and so many while it is not. */
const LEAST = 64;
const LEAST_IF_SLOW = 8;
/** For how long it stays at that after a failure: the client may give up sooner than `DELAY_MS`. */
const CAUTION_MS = 5_000;
/** Which part of its time for an answer a call needs to have left, or it is not sent. */
const NEEDED = 1 / 3;
/** An answer that takes longer is put down to a stall, never to distance. */
const FARTHEST_MS = 3_400;

const throttlesOf = perObject(() => new Map<string | undefined, Throttle>());

/** The throttle of the server that has `key`. Each master of a Cluster has its own. */
export function throttleOf(backend: Backend, key: string): Throttle {
  const all = throttlesOf(backend);
  const master = backend.masterOf?.(key);
  let throttle = all.get(master);
  if (throttle === undefined) all.set(master, throttle = new Throttle(backend));
  return throttle;
}

/** The unanswered attempts at one server, and the calls that wait for room among them. */
export class Throttle {
  readonly #backend: Backend;
  /** What lets each of these calls go on, in the order of their arrival. */
  readonly #waiting = new Set<() => void>();
  #unanswered = 0;
  #limit = LEAST;
  /** When an attempt last failed without a reply. */
  #failedAt = -Infinity;
  /** What the last answer took; 0 if that says nothing about the distance. */
  #lastMs = Infinity;
  /**
   * The shortest time of an answer. An attempt with few ahead of it measures it anew, but the last
   * answer before it was sent must have taken as long, too: a stall delays only one of the two.
   */
  #roundTripMs = Infinity;
  #isFilling = false;
  #cancelProbe: (() => void) | undefined;

  constructor(backend: Backend) {
    this.#backend = backend;
  }

  /** Whether a new call has to wait. */
  get isFull(): boolean {
    return this.#waiting.size > 0 || this.#unanswered >= this.#limit;
  }

  /** Counts `count` attempts that were sent at `askedAt`, until `asking` has settled. */
  watch(asking: Promise<unknown>, askedAt: number, count = 1): void {
    const ahead = this.#unanswered += count;
    const earlierMs = this.#lastMs;
    const end = (outcome: unknown) => {
      const now = clockOf(this.#backend).now();
      const tookMs = now - askedAt;
      if (hasNoReply(outcome)) this.#failedAt = now;
      this.#lastMs = hasNoReply(outcome) || tookMs > FARTHEST_MS ? 0 : tookMs;
      const mostMs = ahead > LEAST_IF_SLOW ? this.#roundTripMs : earlierMs;
      this.#roundTripMs = Math.min(this.#lastMs, mostMs);
      this.#unanswered -= count;
      this.#limit = this.#limitAfter(ahead, tookMs - this.#roundTripMs, now);
      if (this.#waiting.size > 0 && !this.#isFilling) void this.#fill();
    };
    asking.then(end, end);
  }

  /**
   * The limit after an answer with a delay of `delayMs`, to the last of `ahead` attempts. It
   * doubles in a round trip at most. A fixed one would be too low for a distant server, or too
   * high for a small one. A late answer never raises it, so that a longer round trip gets measured.
   */
  #limitAfter(ahead: number, delayMs: number, now: number): number {
    const isLate = delayMs > DELAY_MS;
    const least = isLate ? LEAST_IF_SLOW : LEAST;
    if (now - this.#failedAt < CAUTION_MS) return least;
    const most = isLate ? this.#limit : 2 * ahead;
    return Math.max(least, Math.min(most, ahead * DELAY_MS / delayMs));
  }

  /**
   * The result of `call`, which is made when there is room, and told how long that took.
   *
   * @throws {LockBackendError} As a rejection: there was none in time.
   * @throws The signal's reason, as a rejection.
   */
  defer<T>(
    key: string,
    { waitMs, ttlMs, signal }: Settings,
    call: (passedMs: number) => Promise<T>,
  ): Promise<T> {
    const backend = this.#backend;
    const clock = clockOf(backend);
    const deferredAt = clock.now();
    const limitMs = waitMs + responseMs(backend, ttlMs) * (1 - NEEDED);
    return new Promise((resolve, reject) => {
      if (signal?.aborted) throw reasonOf(signal);
      const leave = () => {
        this.#waiting.delete(admit);
        this.#planProbe();
        cancel();
        ignore?.();
      };
      const admit = () => {
        leave();
        resolve(callAsync(() => call(clock.now() - deferredAt)));
      };
      const fail = (error: unknown) => {
        leave();
        reject(error);
      };
      const ignore = signal && onAbort(signal, () => fail(reasonOf(signal)));
      const cancel = unlessAnswered(clock, deferredAt, limitMs, () => {
        const why = "it has not answered earlier commands yet";
        fail(noAnswer(backend, "acquire", key, limitMs, why));
      });
      this.#waiting.add(admit);
      this.#planProbe();
    });
  }

  /** Admits calls while there is room. */
  async #fill(): Promise<void> {
    this.#isFilling = true;
    while (this.#waiting.size > 0 && this.#unanswered < this.#limit) {
      this.#admit(this.#limit - this.#unanswered);
      // Waiters send their requests together, in the next microtask, or join others and send none.
      await undefined;
    }
    this.#isFilling = false;
  }

  #admit(count: number): void {
    for (const admit of this.#waiting) {
      if (count-- <= 0) return;
      admit();
    }
  }

  /** There is a timer for the next probe exactly while calls wait. */
  #planProbe(): void {
    if (this.#waiting.size > 0) {
      const clock = clockOf(this.#backend);
      this.#cancelProbe ??= clock.setTimer(this.#probe, DELAY_MS, true);
    } else {
      this.#cancelProbe?.();
      this.#cancelProbe = undefined;
    }
  }

  /**
   * A client may lose attempts without a word. So one call is admitted all the same, and its
   * answer makes room for the others. If the client was closed, all are, and fail.
   */
  readonly #probe = (): void => {
    this.#cancelProbe = undefined;
    this.#admit(this.#backend.isClosed?.() ? Infinity : 1);
  };
}
